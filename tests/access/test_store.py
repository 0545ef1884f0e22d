"""The register and the access file, as a node follows them."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path

import pytest

from perdure.access.access_file import AccessFile, parse_access
from perdure.access.file_digests import FileDigests
from perdure.access.keys import digest_of, format_digest, make_key
from perdure.access.permissions import make_grant
from perdure.access.register import (
    LEGACY_ACCESS,
    Access,
    ApiKey,
    AuthMode,
    KeyDigest,
    Port,
    add_key,
    set_auth_mode,
)
from perdure.access.store import AccessStore, create_access
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.register_store import Unknown
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import Conflict, InvalidConfiguration, UnreadableConfiguration
from perdure.core.structured_logging import EventLogger
from perdure.node.config.model import AuthConfig, Config, IngressConfig
from perdure.server.host_process import HostProcess
from perdure.server.setup.auth import make_authenticators
from perdure.storage.disk import OsDisk

DEADLINE_SECONDS = 20.0
ONE, TWO = digest_of(make_key(1)), digest_of(make_key(2))
FILE = f"""
[doors]
ingress = "closed"
[keys.ci]
digest = "{format_digest(ONE)}"
role = "deployer"
services = ["shop.*"]
expires = 2030-01-01T00:00:00Z
"""


def _key(digest: bytes) -> ApiKey:
    secret = KeyDigest(sha256=digest, start="abcd", made_at_ms=0)
    return ApiKey(digests=(secret,), grant=make_grant("viewer"), made_by="anonymous")


async def _until(is_true: Callable[[], bool]) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not is_true():  # noqa: ASYNC110 - a turn of the loop is what is waited for
            await asyncio.sleep(0)


def test_a_cluster_of_an_earlier_release_keeps_its_ports(tmp_path: Path) -> None:
    async def work() -> None:
        metadata = FileMetadata(OsDisk(tmp_path))
        store = AccessStore(metadata)
        await store.load()
        assert store.table.access == LEGACY_ACCESS
        changed = await store.change(lambda known: add_key(known, "ci", _key(ONE)))
        assert changed.auth_mode(Port.ADMIN) is AuthMode.OPEN  # also once it has a register
        await create_access(metadata)
        await store.load()
        assert store.register == changed

    asyncio.run(work())


def test_a_new_cluster_has_the_doors_of_now(tmp_path: Path) -> None:
    async def work() -> None:
        metadata = FileMetadata(OsDisk(tmp_path))
        await create_access(metadata)
        store = AccessStore(metadata)
        await store.load()
        assert store.register == Access(refuses_cross_site=True, closes_ingress=True)

    asyncio.run(work())


def test_changes_of_other_nodes_are_followed(tmp_path: Path) -> None:
    async def work() -> None:
        metadata = FileMetadata(OsDisk(tmp_path))
        ours, other = AccessStore(metadata), AccessStore(metadata)
        await ours.load()
        following = asyncio.create_task(ours.follow())
        await asyncio.sleep(0)
        await other.load()
        await other.change(lambda known: add_key(known, "ci", _key(ONE)))
        await _until(lambda: ONE in ours.table.by_digest)
        await asyncio.gather(
            *(
                store.change(lambda known, name=name: add_key(known, name, _key(TWO)))
                for name, store in (("a", ours), ("b", other))
            )
        )
        await _until(lambda: set(ours.register.keys) == {"ci", "a", "b"})
        following.cancel()

    asyncio.run(work())


def test_the_access_file_wins_and_is_read_again(tmp_path: Path) -> None:
    async def work() -> None:
        path = tmp_path / "access.toml"
        path.write_text(FILE)
        store = AccessStore(FileMetadata(OsDisk(tmp_path / "data")), AccessFile(path))
        await store.load()
        await store.change(lambda known: add_key(known, "ci", _key(TWO)))
        await store.change(lambda known: set_auth_mode(known, Port.INGRESS, AuthMode.OPEN))
        assert store.table.access.auth_mode(Port.INGRESS) is AuthMode.CLOSED
        assert set(store.table.by_digest) == {ONE}
        with pytest.raises(Conflict, match=r"access\.toml"):
            store.check_changeable("ci")
        path.write_text("keys = 5 # a mistake")
        with pytest.raises(InvalidConfiguration):
            await store.load()
        assert set(store.table.by_digest) == {ONE}  # the last good state
        path.write_text("")
        await store.load()
        assert set(store.table.by_digest) == {TWO}
        path.unlink()
        with pytest.raises(UnreadableConfiguration, match="No such file"):
            await store.load()

    (tmp_path / "data").mkdir()
    asyncio.run(work())


def test_the_file_describes_keys_as_commands_do() -> None:
    key = parse_access(FILE, "access.toml").keys["ci"]
    assert key.grant == make_grant("deployer", services=["shop.*"])
    assert key.newest.expires_at_ms == 1_893_456_000_000


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("[keys.ci\n", "line 1"),
        ('[keys.ci]\ndigest = "sha256:12"\nrole = "viewer"', "key 'ci': .* 64 hexadecimal"),
        (f'[keys.ci]\ndigest = "{format_digest(ONE)}"', "key 'ci': specify a role"),
        (f'[keys.ci]\ndigest = "{format_digest(ONE)}"\nrol = "viewer"', "rol"),
        (f'[keys."a b"]\ndigest = "{format_digest(ONE)}"\nrole = "viewer"', "A-Z"),
        ('[keys.ci]\ndigest = []\nrole = "viewer"', "list is empty"),
        ('[doors]\nadmin = "shut"', "shut"),
        ("[door]", "door"),
    ],
)
def test_errors_of_the_file_name_their_place(text: str, named: str) -> None:
    with pytest.raises(InvalidConfiguration, match=named) as refused:
        parse_access(text, "access.toml")
    assert str(refused.value).startswith("[CONF0001] access.toml: ")


def test_nodes_compare_their_access_files(tmp_path: Path) -> None:
    async def work() -> None:
        metadata = FileMetadata(OsDisk(tmp_path))

        def store(node: str, text: str | None) -> AccessStore:
            file = tmp_path / f"{node}.toml"
            if text is not None:
                file.write_text(text)
            known = AccessFile(file) if text is not None else None
            return AccessStore(metadata, known, FileDigests(metadata, node))

        one, two, without = store("one", FILE), store("two", FILE), store("three", None)
        for each in (one, two, without, one):
            await each.load()
        assert one.file_digests.keys() == {"one", "two"}
        assert len(set(one.file_digests.values())) == 1
        assert without.file_digests == {}
        changed = store("two", FILE + "\n")
        await changed.load()
        assert len(set(changed.file_digests.values())) == 2
        removed = store("two", None)
        await removed.load()
        await one.load()
        assert one.file_digests["two"] == b""

    asyncio.run(work())


def test_digest_is_published_again_after_a_lost_write(tmp_path: Path) -> None:
    async def lose(*_: object) -> Unknown:
        return Unknown()

    async def work() -> None:
        digests = FileDigests(FileMetadata(OsDisk(tmp_path)), "one")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(FileMetadata, "cas", lose)
            await digests.exchange(b"[keys]")
        await digests.exchange(b"[keys]")
        assert digests.known.keys() == {"one"}

    asyncio.run(work())


@pytest.mark.parametrize("empty", ["", "\ufeff\r\n", "# Generated\n", "[doors]\n[keys]\n"])
def test_empty_file_revokes_keys_and_opens_no_port(
    tmp_path: Path, empty: str, events: list[str]
) -> None:
    async def work() -> None:
        file, metadata = tmp_path / "access.toml", FileMetadata(OsDisk(tmp_path))
        file.write_text(FILE)
        await create_access(metadata)
        store = AccessStore(metadata, AccessFile(file))
        await store.load()
        file.write_text(empty)
        await store.load()
        assert store.table.access == Access(
            ingress=AuthMode.CLOSED, refuses_cross_site=True, closes_ingress=True
        )
        assert "is empty" in store.file_problem
        assert events == ["access.file.empty"]

        restarted = AccessStore(metadata, AccessFile(file))
        await restarted.load()
        assert restarted.table.access == Access(
            ingress=AuthMode.CLOSED,
            admin=AuthMode.CLOSED,
            refuses_cross_site=True,
            closes_ingress=True,
        )

        file.write_text('doors.ingress = "auto"')
        await store.load()
        assert (store.table.access, store.file_problem) == (store.register, "")
        assert events[2:] == ["access.file.opened"]

    asyncio.run(work())


def test_entries_that_settings_override_draw_a_warning(tmp_path: Path, events: list[str]) -> None:
    file = tmp_path / "access.toml"
    file.write_text(f'{FILE}[[certificates.rules]]\nrole = "viewer"\nwhen = {{ name = "a" }}\n')
    config = Config(auth=AuthConfig(access_file=file), ingress=IngressConfig(access=AuthMode.OPEN))

    async def work() -> None:
        metadata = FileMetadata(OsDisk(tmp_path))
        await make_authenticators(
            config, metadata, HostProcess(), SystemEntropy(), _discard
        ).store.load()

    asyncio.run(work())
    assert events == ["access.file.ignored"] * 2


@pytest.fixture
def events(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the warnings that are logged."""
    names: list[str] = []
    monkeypatch.setattr(EventLogger, "warning", lambda _, event, **fields: names.append(event))
    return names


def _discard(work: Coroutine[None, None, None]) -> None:
    work.close()

"""Start of a node in a cluster: checks before it waits, and its messages while it waits."""

import asyncio
import socket
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace
from tests.node.bootstrap.bootstrap_harness import MEMBERS, make_bootstrap, make_config
from tests.support.polling import DEADLINE_SECONDS

from perdure.cli.operations.diagnostics.findings import Level
from perdure.cli.operations.diagnostics.remote import check_members
from perdure.cluster.control.cluster_register import read_cluster
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.raft.configuration import Quorum, Quorums
from perdure.cluster.metadata.raft.member_process import decode_settings, encode_settings
from perdure.cluster.metadata.raft.member_storage import draw_storages, provision
from perdure.cluster.metadata.raft.peer_connection import MemberIdentity
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol.membership import CLUSTER_FORMAT_VERSION, CLUSTER_KEY, ClusterMeta
from perdure.cluster.transport.fabric import Fabric
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import DataDirectoryForeign, InvalidConfiguration
from perdure.node.bootstrap.advertised_address import advertised_cluster_address, check_ports
from perdure.node.bootstrap.metadata_member_config import (
    listen_address,
    member_settings,
    port_security,
    tls_files,
)
from perdure.node.bootstrap.promotion import PromotionPlan, SingleNodeData, write_plan
from perdure.node.bootstrap.quorum_file import write_quorums
from perdure.node.bootstrap.wait_reasons import describe_missing
from perdure.node.config.values import parse_address
from perdure.storage.data_directory import (
    DIRECTORY_FORMAT_VERSION,
    MEMBER_FOLDER,
    Marker,
    write_marker,
)
from perdure.storage.disk import OsDisk


def test_foreign_data_directory_ends_start_without_waiting(
    tmp_path: Path,
) -> None:
    async def check() -> None:
        bootstrap = make_bootstrap(make_config(tmp_path, "n1"))
        marker = Marker(
            format=DIRECTORY_FORMAT_VERSION,
            cluster="other",
            fingerprint="ab" * 16,
            node_id=1,
            node="n1",
            storage_uuid="cd" * 16,
            generation=3,
        )
        write_marker(OsDisk(tmp_path / "n1"), marker)
        async with asyncio.timeout(DEADLINE_SECONDS):
            with pytest.raises(DataDirectoryForeign, match="node 'n1' of cluster 'other'"):
                await bootstrap.run()

    asyncio.run(check())


def test_only_member_skips_check_for_lost_storage(tmp_path: Path) -> None:
    config = make_config(tmp_path, "n1")
    bootstrap = make_bootstrap(
        replace(config, cluster=replace(config.cluster, members=MEMBERS[:1]))
    )
    asyncio.run(asyncio.wait_for(bootstrap._detect_lost_storage(), DEADLINE_SECONDS))


class _NotYetFilled(FileMetadata):
    """Registers in which the cluster appears after the first read."""

    async def get(self, key: str) -> Versioned | None:
        found = await super().get(key)
        if found is None and key == CLUSTER_KEY:
            cluster = ClusterMeta(CLUSTER_FORMAT_VERSION, "localcluster", "ab" * 16, 8)
            await self.cas(key, None, msgspec.msgpack.encode(cluster))
        return found

    async def import_registers(self, registers: dict[str, Versioned]) -> None:
        raise AssertionError("only the first node writes the registers")

    async def aclose(self) -> None: ...


@pytest.mark.slow
def test_joining_node_waits_for_first_node(tmp_path: Path) -> None:
    """A joining node may reach the metadata before the cluster's register is written."""

    async def check() -> None:
        bootstrap = make_bootstrap(make_config(tmp_path, "n4"))
        registers = _NotYetFilled(OsDisk(tmp_path))
        async with asyncio.timeout(DEADLINE_SECONDS):
            await bootstrap._ensure_provisioned(registers)
        assert await read_cluster(registers) is not None

    asyncio.run(check())


def test_changed_member_count_ends_start(tmp_path: Path) -> None:
    """The first of three members, started alone, would wait for the two others without end."""
    config = make_config(tmp_path, "n1", "127.0.0.1:9")
    alone = replace(config, cluster=replace(config.cluster, members=MEMBERS[:1]))
    storages = draw_storages(range(1, 4), SystemEntropy())

    async def start() -> None:
        bootstrap = make_bootstrap(alone)
        await bootstrap._obtain_storage(bootstrap.make_guest_fabric(), 1)

    (tmp_path / "n1").mkdir()
    disk = OsDisk(tmp_path / "n1")
    write_plan(disk, PromotionPlan("ab" * 16, storages))
    with pytest.raises(InvalidConfiguration, match=r"has 1 nodes, but .* for 3: .* or wipe"):
        asyncio.run(start())
    write_plan(disk, PromotionPlan("ab" * 16, storages, SingleNodeData({}, 2, 3)))
    with pytest.raises(InvalidConfiguration, match="promote --undo"):
        asyncio.run(start())
    disk.make_folder(MEMBER_FOLDER)
    identity = MemberIdentity("ab" * 16, 1, storages)
    provision(OsDisk(tmp_path / "n1" / MEMBER_FOLDER), identity, SystemEntropy())
    with pytest.raises(InvalidConfiguration, match="list all of the original members"):
        asyncio.run(start())


def test_missing_certificates_end_start(tmp_path: Path) -> None:
    config = make_config(tmp_path, "n1")
    cluster = replace(
        config.cluster,
        tls_certificate_file=tmp_path / "certificate.pem",
        tls_key_file=tmp_path / "key.pem",
        tls_authority_file=tmp_path / "authority.pem",
    )
    bootstrap = make_bootstrap(replace(config, cluster=cluster))
    with pytest.raises(InvalidConfiguration, match=r"can't read .*key.pem"):
        asyncio.run(asyncio.wait_for(bootstrap.run(), DEADLINE_SECONDS))


def test_allowed_names_need_certificates_and_reach_metadata_member(tmp_path: Path) -> None:
    config = make_config(tmp_path, "n1")
    names = {"tls_allowed_names": ("*.nodes",), "tls_server_name": "all.nodes"}
    with pytest.raises(InvalidConfiguration, match="need certificates"):
        tls_files(replace(config, cluster=replace(config.cluster, **names)))
    files = {f"tls_{name}_file": tmp_path / name for name in ("certificate", "key", "authority")}
    config = replace(config, cluster=replace(config.cluster, **names, **files))
    given = member_settings(config, port_security(config), "folder", {1: "127.0.0.1:5123"})
    settings = decode_settings(encode_settings(given))
    assert settings.allowed_names == ["*.nodes"]
    assert settings.security.tls == tls_files(config)
    assert settings.security.tls is not None
    assert settings.security.tls.server_name == "all.nodes"


def test_doctor_reports_member_that_waits_for_others(tmp_path: Path) -> None:
    async def check() -> None:
        waiting: Fabric = make_bootstrap(make_config(tmp_path, "n2")).make_guest_fabric()
        try:
            config = make_config(tmp_path, "n1")
            members = (("n1", "127.0.0.1:1"), ("n2", await waiting.listen()))
            config = replace(config, cluster=replace(config.cluster, members=members))
            (found,) = await check_members(config, SystemClock(), SystemEntropy())
            assert found.level is Level.NOTE
            assert "waiting for other nodes" in found.what
        finally:
            await waiting.aclose()

    asyncio.run(check())


def test_doctor_checks_the_current_voters_instead_of_removed_ones(tmp_path: Path) -> None:
    async def check() -> None:
        waiting, down = (
            make_bootstrap(make_config(tmp_path, "n2")).make_guest_fabric(),
            "127.0.0.1:1",
        )
        try:
            config = make_config(tmp_path, "n1")
            members = (("n1", down), ("moved", await waiting.listen()), ("removed", down))
            config = replace(config, cluster=replace(config.cluster, members=members))
            voters = Quorum(2, "ab" * 16, dict.fromkeys(["n1", "moved", "added"], down), {}, {})
            (tmp_path / "n1").mkdir(exist_ok=True)
            write_quorums(OsDisk(tmp_path / "n1"), Quorums(voters))
            found = await check_members(config, SystemClock(), SystemEntropy())
            levels = {each.where.split()[0]: each.level for each in found}
            assert levels == {"moved": Level.NOTE, "added": Level.WARNING}
        finally:
            await waiting.aclose()

    asyncio.run(check())


def test_misspelt_node_name_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("WARNING", logger="perdure"):
        assert (
            advertised_cluster_address(make_config(tmp_path, "n3", "127.0.0.1:9")) == "127.0.0.1:3"
        )
        assert (
            advertised_cluster_address(make_config(tmp_path, "n4", "127.0.0.1:9")) == "127.0.0.1:9"
        )
        assert caplog.records == []
        assert (
            advertised_cluster_address(make_config(tmp_path, "n33", "127.0.0.1:3")) == "127.0.0.1:3"
        )
    assert [record.getMessage() for record in caplog.records] == ["cluster.name.unlisted"]
    with pytest.raises(InvalidConfiguration, match=r"spelling of 'n33'.* n1, n2, n3"):
        advertised_cluster_address(make_config(tmp_path, "n33", "0.0.0.0:5123"))


@pytest.mark.parametrize(
    ("bind", "listen"),
    [
        ("10.0.0.1:5123", "10.0.0.1:5123"),
        ("0.0.0.0:5123", "0.0.0.0:5123"),
        ("[fd00::1]:5123", "[fd00::1]:5123"),
        (":5123", ":5123"),
        ("[::]:5123", ":5123"),
    ],
)
def test_wildcard_address_listens_on_ipv4_and_ipv6(bind: str, listen: str) -> None:
    assert listen_address(parse_address(bind)) == listen


def test_wildcard_listener_accepts_ipv6(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        port = closed.getsockname()[1]
    config = make_config(tmp_path, "n1", f"[::]:{port}")
    config = replace(config, cluster=replace(config.cluster, insecure=True))

    async def check() -> None:
        waiting = make_bootstrap(config).make_guest_fabric()
        await waiting.listen()
        try:
            for host in ("127.0.0.1", "::1"):
                _, writer = await asyncio.open_connection(host, port)
                writer.close()
        finally:
            await waiting.aclose()

    asyncio.run(check())


def test_unusable_cluster_ports_end_start(tmp_path: Path) -> None:
    """The metadata member listens at the port after the one for other nodes."""
    with pytest.raises(InvalidConfiguration, match="has no fixed port"):
        check_ports(make_config(tmp_path, "n4", "127.0.0.1:0"))
    with pytest.raises(InvalidConfiguration, match="leaves no port for the metadata"):
        check_ports(make_config(tmp_path, "n1", "127.0.0.1:65535"))
    for bind in ("127.0.0.1:5121", "0.0.0.0:5121", "[::]:5121"):
        with pytest.raises(InvalidConfiguration, match=r"\] bind-address .* is used by"):
            check_ports(make_config(tmp_path, "n1", bind))
    check_ports(make_config(tmp_path, "n1", "10.0.0.1:5121"))
    check_ports(make_config(tmp_path, "n4", "127.0.0.1:5121"))  # not a metadata member
    check_ports(make_config(tmp_path, "n1", "127.0.0.1:5123"))


def test_wait_for_metadata_names_members() -> None:
    names = ["n1", "n2", "n3"]
    assert "n1 creates the cluster once n1, n2, n3 are all up" in describe_missing(
        names, is_new=True
    )
    assert "more than half" in describe_missing(names, is_new=False)

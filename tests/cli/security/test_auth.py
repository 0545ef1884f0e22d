"""API keys, doors and the audit log, as an operator uses them on the node's machine."""

import json
import os
import tomllib
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.node_process import running
from tests.cli.terminal import Done, Terminal
from tests.support.command_line import run_perdure

from perdure.access.access_file import parse_access
from perdure.access.keys import has_valid_checksum
from perdure.cli.admin_client import AdminClient
from perdure.cli.security.auth import _remove_expired

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node() -> Iterator[dict[str, Any]]:
    """A node whose data directory has a short path, so that its socket is in there."""
    with TemporaryDirectory() as name:
        folder = Path(name)
        with running(folder) as (_, ready):
            yield json.loads(ready)


@pytest.fixture
def operator(node: dict[str, Any], terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> Terminal:
    """A terminal on the node's machine, which needs neither an address nor a key."""
    monkeypatch.setenv("PERDURE_BASE_DIR", str(Path(node["data_directory"]).parent))
    return terminal


def with_key(
    terminal: Terminal, node: dict[str, Any], key: str, monkeypatch: pytest.MonkeyPatch
) -> Done:
    """Lists deployments from elsewhere, with a key."""
    with monkeypatch.context() as patched:
        patched.setenv("PERDURE_AUTH_TOKEN", key)
        return terminal.type("deployments", "list", "--admin-url", node["admin_url"])


def test_key_is_made_rolled_and_removed(
    operator: Terminal, node: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    made = operator.type("auth", "create", "ci", "--role", "deployer", "--services", "Shop, x.*")
    key = made.out.strip()
    assert (made.code, has_valid_checksum(key)) == (0, True)
    listed = operator.type("auth", "list")
    assert listed.table[1][:4] == ["ci", key[4:8], "deployer", "services Shop, x.*"]
    assert key not in listed.out + operator.type("auth", "show", "ci", "--json").out
    assert operator.type("auth", "list").table[1][-1] == "never"
    assert with_key(operator, node, key, monkeypatch).code == 0
    assert operator.type("auth", "list").table[1][-1].startswith("20")
    explained = operator.type("auth", "explain", answer=f"{key}\n")
    assert "key/ci" in explained.out
    assert "deploy" in explained.out
    rolled = operator.type("auth", "roll", "ci", "--overlap", "1h").out.strip()
    assert with_key(operator, node, key, monkeypatch).code == 0
    assert with_key(operator, node, rolled, monkeypatch).code == 0
    assert operator.type("auth", "roll", "ci", "--overlap", "0").code == 0
    assert "AUTH0002" in with_key(operator, node, rolled, monkeypatch).err
    assert operator.type("auth", "remove", "ci", "--yes").code == 0
    assert operator.type("auth", "list", "--json").json == {"keys": []}


def test_door_is_closed_after_showing_whom_it_hits(
    operator: Terminal, node: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    url = ("--admin-url", node["admin_url"])
    assert operator.type("deployments", "list", *url).code == 0
    early = operator.type("auth", "close", "admin", answer="y\n")
    assert "auth create NAME --role admin" in early.err  # else none could open it again
    key = operator.type("auth", "create", "root", "--role", "admin").out.strip()
    kept = operator.type("auth", "close", "admin", answer="n\n")
    assert "127.0.0.1  perdure/" in kept.err
    assert kept.code != 0
    assert operator.type("auth", "close", "admin", answer="y\n").code == 0
    assert "AUTH0001" in operator.type("deployments", "list", *url).err
    assert with_key(operator, node, key, monkeypatch).code == 0
    # The socket is the way in when all keys are lost.
    assert operator.type("deployments", "list").code == 0
    status = operator.type("auth", "status")
    assert [row[:2] for row in status.table[1:3]] == [["ingress", "open"], ["admin", "closed"]]
    assert operator.type("auth", "open", "admin", "--yes").code == 0
    assert operator.type("deployments", "list", *url).code == 0


def test_audit_log_is_shown_and_verified(operator: Terminal, node: dict[str, Any]) -> None:
    assert operator.type("services", "config", "patch", "Other", "--public").code == 1
    shown = operator.type("audit", "show", "update_service", "--json").json["lines"]
    assert {line["on"] for line in shown} == {"Other public=true"}
    assert {line["who"] for line in shown} == {f"socket/{_user()}"}
    row = operator.type("audit", "show", "update_service").table[-1]
    assert row[-3:] == ["update_service", "Other public=true", "404"]
    verified = operator.type("audit", "verify")
    assert (verified.code, "No line was changed" in verified.err) == (0, True)
    (file,) = (Path(node["data_directory"]) / "audit").glob("*.jsonl")
    copy = file.parent / "copy"
    copy.write_bytes(file.read_bytes().replace(b"Other", b"Thing", 1))
    changed = operator.type("audit", "verify", str(copy), "--json")
    assert changed.code == 1
    assert "was changed" in changed.json["faults"][0]


def test_login_link_signs_a_browser_in(operator: Terminal, node: dict[str, Any]) -> None:
    made = operator.type("auth", "login", "--role", "viewer", "--json").json
    page, _, key = made["url"].partition("#sign-in=")
    assert page == f"{node['admin_url']}ui/"
    secrets = operator.type("auth", "show", made["name"], "--json").json["secrets"]
    session, link = (datetime.fromisoformat(each["expires_at"]) for each in secrets)
    assert (key[4:8], link < session) == (secrets[1]["start"], True)
    explained = operator.type("auth", "explain", "--json", answer=key).json
    assert explained["rights"] == ["look"]
    signed_out = operator.type("auth", "sign-out", made["name"], "--json")
    assert signed_out.json == {"signed_out": f"key/{made['name']}"}
    assert operator.type("auth", "remove", made["name"], "--yes").code == 0


def test_offline_key_is_an_entry_of_the_access_file(operator: Terminal) -> None:
    words = ("auth", "create", "shop.eu", "--offline", "--role", "caller", "--expires", "90d")
    made = operator.type(*words, "--services", "Checkout")
    assert has_valid_checksum(made.err.strip().rpartition(" ")[2])
    assert list(tomllib.loads(made.out)["keys"]) == ["shop.eu"]
    (entry,) = parse_access(made.out, "access.toml").keys.values()
    assert entry.grant.services == ("Checkout",)
    assert entry.newest.expires_at_ms is not None


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (("create", "x"), "specify a role"),
        (("create", "x", "--role", "boss"), "'boss' is not one of"),
        (("create", "x", "--right", "own", "--services", "A"), "can't be limited"),
        (("create", "x", "--role", "viewer", "--expires", "soon"), "expected a number with a unit"),
        (("create", "x", "--role", "caller", "--services", ""), "the value is empty"),
        (
            ("allow", "proxy", "--when", "a=b", "--role", "caller", "--keys", " , "),
            "the value is empty",
        ),
        (("close",), "Missing argument"),
    ],
)
def test_wrong_words_are_explained(operator: Terminal, words: tuple[str, ...], text: str) -> None:
    done = operator.type("auth", *words)
    assert (done.code, text in done.err) == (2, True), done.err


def _user() -> str:
    import pwd

    return pwd.getpwuid(os.geteuid()).pw_name


def test_check_needs_neither_address_nor_key(node: dict[str, Any], tmp_path: Path) -> None:
    program = tmp_path / "shop.py"
    program.write_text('from perdure import App, Service\n\napp = App(Service("Shop"))\n')
    local = {"PERDURE_BASE_DIR": str(Path(node["data_directory"]).parent)}
    done = run_perdure("check", f"{program}:app", environment=local, code=None)
    assert (done.returncode, "in-flight" in done.stderr) == (0, True), done


def test_login_spares_a_browser_key_that_never_expires(admin: FakeAdminServer) -> None:
    keys = [
        {"name": "browser-tests", "secrets": [{}]},
        {"name": "browser-1", "secrets": [{"expires_at": "2020-01-01T00:00:00Z"}]},
    ]
    admin.documents["GET", "/perdure/keys"] = (200, {"keys": keys})
    admin.documents["DELETE", "/perdure/keys/browser-1"] = (200, {})
    with closing(AdminClient(admin.url)) as client:
        _remove_expired(client)
    assert admin.requests[1:] == [("DELETE", "/perdure/keys/browser-1")]

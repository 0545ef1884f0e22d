"""Commands find the node of the working directory by its Unix socket."""

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.node_process import running
from tests.cli.terminal import Terminal

from perdure.cli import connecting, options
from perdure.cli.local_node import DEFAULT_PLACE
from perdure.cli.operations import cluster_wait
from perdure.cli.options import open_client
from perdure.node.config.model import Config

LIST = ("deployments", "list")


@pytest.fixture
def folder(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A working directory with a short name, and an environment without settings."""
    with TemporaryDirectory() as name:
        monkeypatch.chdir(name)
        yield Path(name)


def test_default_place_is_that_of_the_settings() -> None:
    assert (Config().base_dir, Config().node_name) == DEFAULT_PLACE


@pytest.mark.slow
def test_commands_use_the_socket_without_address_and_token(
    folder: Path, terminal: Terminal, admin: FakeAdminServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running(folder, data="perdure-data") as (process, ready):
        assert terminal.type(*LIST, "--json").json == {"deployments": []}
        missing = terminal.type("deployments", "describe", "dp_16ZzZZ")
        assert missing.code == 1
        assert "GET unix:perdure-data/node-1/admin.sock/perdure/deployments/" in missing.err
        # An address or a token is for the node that it names.
        admin.documents["GET", "/v3/deployments"] = (404, {"message": "other node"})
        assert "other node" in terminal.type(*LIST, "--admin-url", admin.url).err
        monkeypatch.setenv("PERDURE_AUTH_TOKEN", "token")
        assert open_client(None, None).url == "http://localhost:9070"
        monkeypatch.setenv("PERDURE_AUTH_TOKEN", "")
        # From elsewhere, the settings lead there.
        monkeypatch.chdir("/")
        assert open_client(None, None).url == "http://localhost:9070"
        monkeypatch.setenv("PERDURE_BASE_DIR", str(folder / "perdure-data"))
        assert terminal.type(*LIST, "--json").code == 0
        monkeypatch.setenv("PERDURE_NODE_NAME", "other")
        assert open_client(None, None).url == "http://localhost:9070"
        monkeypatch.delenv("PERDURE_NODE_NAME")
        socket_file = Path(json.loads(ready)["data_directory"]) / "admin.sock"
        assert socket_file.is_socket()
        process.terminate()
        process.wait()
        assert not socket_file.exists()
        assert open_client(None, None).url == "http://localhost:9070"


@pytest.mark.slow
def test_cluster_wait_finds_a_socket_that_appears_later(
    folder: Path, terminal: Terminal, free_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(options, "DEFAULT_ADMIN_URL", f"http://127.0.0.1:{free_port}")
    with ExitStack() as stack:

        def start_node(message: str) -> None:
            if "not responding" in message:
                stack.enter_context(running(folder, data="perdure-data"))

        monkeypatch.setattr(cluster_wait, "print_message", start_node)
        assert terminal.type("cluster", "wait", "--timeout", "1m").code == 0


def test_commands_say_that_they_ask_another_node(
    folder: Path, terminal: Terminal, admin: FakeAdminServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(options, "DEFAULT_ADMIN_URL", admin.url)
    admin.documents["GET", "/v3/deployments"] = (200, {"deployments": []})
    assert terminal.type(*LIST).err == ""
    folder.joinpath(*DEFAULT_PLACE).mkdir(parents=True)
    shown = terminal.type(*LIST)
    assert shown.code == 0
    assert shown.err.startswith("Found no running node in perdure-data, so using localhost:9070.")


def test_link_to_a_socket_of_another_user_is_not_used(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with connecting.socket.socket(connecting.socket.AF_UNIX) as listener:
        listener.bind(str(folder / "elsewhere.sock"))
        listener.listen()
        link = folder / "admin.sock"
        link.symlink_to(folder / "elsewhere.sock")
        connecting.connect_unix(link, 1.0).close()
        monkeypatch.setattr(connecting, "peer_user", lambda _: os.geteuid() + 1)
        with pytest.raises(PermissionError):
            connecting.connect_unix(link, 1.0)

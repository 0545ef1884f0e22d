"""A node that is installed in a release keeps working after a deploy has replaced or deleted it."""

import os
import shutil
import site
import subprocess
import sys
import venv
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest
import tzdata
from tests.sdk.connected_processes import Server
from tests.support.command_line import run_perdure
from tests.support.polling import wait_for

import perdure

pytestmark = [pytest.mark.slow, pytest.mark.long]

PROGRAM = """
import library
from perdure import Service

shop = Service("Shop")

@shop.handler
async def releases() -> list[str]:
    return ["RELEASE", library.NAME]
"""
SITE = f"venv/lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
COMMANDS = {
    "module": ["{link}/venv/bin/python", "-m", "perdure"],
    "script": ["{link}/venv/bin/perdure"],
}


def deploy(folder: Path, name: str) -> Path:
    """Creates a release with its own copy of perdure, links to it, and returns that copy."""
    release = folder / name
    venv.create(release / "venv", symlinks=True)
    packages, script = release / SITE, release / "venv/bin/perdure"
    for package in (perdure, tzdata):
        shutil.copytree(package.__path__[0], packages / package.__name__)
    lines = [f"import site; site.addsitedir({each!r})" for each in site.getsitepackages()]
    (packages / "tests.pth").write_text("\n".join(lines))
    (packages / "library.py").write_text(f"NAME = {name!r}")
    script.write_text(f"#!{release}/venv/bin/python\nfrom perdure.__main__ import main\nmain()")
    script.chmod(0o755)
    (release / "shop.py").write_text(PROGRAM.replace("RELEASE", name))
    (folder / "next").symlink_to(name)
    (folder / "next").replace(folder / "current")
    return packages / "perdure"


@contextmanager
def serve(folder: Path, form: str, data: str = "../data") -> Iterator[Server]:
    """Starts a node in the release as systemd would, without ``PWD``."""
    with (
        pytest.MonkeyPatch.context() as patch,
        Server(folder / "data", "shop.py", "--processes", "1", "--base-dir", data) as node,
    ):
        patch.chdir(folder / "current")
        patch.delenv("PWD", raising=False)
        start = [each.format(link=folder / "current") for each in COMMANDS[form]]
        node.command = [*start, *node.command[3:]]
        node.start()
        os.chdir(folder)
        wait_for(lambda: node.admin("GET", "services")["services"], bool)
        yield node


def reload(node: Server) -> str:
    result = run_perdure("reload", "--check", "--admin-url", node.admin_url, code=None)
    return result.stderr


def fetch(url: str, body: bytes | None = None) -> str:
    request = Request(url, body, {"content-type": "application/json", "accept": "application/json"})
    with build_opener(ProxyHandler({})).open(request) as response:
        return response.read().decode()


def query(node: Server) -> str:
    return fetch(f"{node.admin_url}query", b'{"query": "select name from sys_service"}')


def check_lazy_parts(node: Server) -> None:
    assert "perdure_" in fetch(f"{node.node_url}metrics")
    assert "<html" in fetch(f"{node.admin_url}ui/")
    assert "REQ0019" in fetch(f"{node.admin_url}ui/manual/errors/REQ0019.md")
    assert "errors/REQ0019" in fetch(f"{node.admin_url}ui/manual/all.json")
    assert "Shop" in query(node)
    schedule = ("nightly", "--call", "Shop/releases", "--cron", "0 3 * * *", "--zone", "Asia/Tokyo")
    run_perdure("schedules", "put", *schedule, "--admin-url", node.admin_url)
    run_perdure("cluster", "status", "--admin-url", node.admin_url)


@pytest.mark.parametrize("form", COMMANDS)
def test_node_uses_nothing_of_the_next_perdure(tmp_path: Path, form: str) -> None:
    deploy(tmp_path, "one")
    with serve(tmp_path, form) as node:
        shutil.rmtree(deploy(tmp_path, "two"))
        check_lazy_parts(node)
        assert node.call("Shop/releases") == ["one", "one"]


@pytest.mark.parametrize("form", COMMANDS)
def test_node_outlives_its_release(tmp_path: Path, form: str) -> None:
    deploy(tmp_path, "one")
    with serve(tmp_path, form) as node:
        for name, former in [("two", "one"), ("three", "two")]:
            deploy(tmp_path, name)
            assert "Reloaded" in reload(node)
            shutil.rmtree(tmp_path / former)
            wait_for(lambda: node.call("Shop/releases"), [name, name].__eq__)
        check_lazy_parts(node)
        node.stop()
    assert not (tmp_path / "one").exists()


def test_planner_of_another_version_is_not_used(tmp_path: Path) -> None:
    deploy(tmp_path, "one")
    with serve(tmp_path, "module") as node:
        with (deploy(tmp_path, "two") / "__init__.py").open("a") as file:
            file.write("__version__ = '99.0.0'\n")
        shutil.rmtree(tmp_path / "one")
        with pytest.raises(HTTPError) as caught:
            query(node)
        with caught.value as response:
            assert b"restart the node" in response.read()


def test_reload_does_not_leave_the_data_behind(tmp_path: Path) -> None:
    deploy(tmp_path, "one")
    with serve(tmp_path, "script", data="perdure-data") as node:
        assert "Reloaded" in reload(node)
        deploy(tmp_path, "two")
        assert "move the data out of the release" in reload(node)
        assert node.call("Shop/releases") == ["one", "one"]


RESTARTING = """
import os, sys
from perdure.core.processes.own_release import outlive_release, restart
from perdure.core.processes.release import Release

outlive_release("shop.py")
print(Release.follow_links("shop.py").directory, os.path.realpath(sys.prefix), flush=True)
if os.read(0, 2).strip():
    restart()
"""


def test_restart_keeps_the_links(tmp_path: Path) -> None:
    deploy(tmp_path, "one")
    (tmp_path / "restarting.py").write_text(RESTARTING)
    with subprocess.Popen(
        ["venv/bin/python", tmp_path / "restarting.py"],
        cwd=tmp_path / "current",
        env=os.environ | {"PWD": str(tmp_path / "current")},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:

        def restart() -> str:
            print("r", file=process.stdin, flush=True)
            return process.stdout.readline().replace(f"{tmp_path}/", "")

        process.stdout.readline()
        deploy(tmp_path, "two")
        assert restart() == "two one/venv\n"
        shutil.rmtree(tmp_path / "one")
        assert restart() == "two two/venv\n"
        deploy(tmp_path, "three")
        shutil.rmtree(tmp_path / "two")
        assert restart() == "three three/venv\n"

"""With a symlink to the current release, only a start or a reload deploys code."""

import os
import shutil
import signal
import site
import subprocess
import sys
import venv
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from tests.sdk.connected_processes import Server, server
from tests.support.command_line import run_perdure
from tests.support.polling import wait_for

pytestmark = pytest.mark.slow

PROGRAM = """
import os
from perdure import Service, step

shop = Service("Shop")

def import_late() -> str:
    IMPORT_LABEL
    return label.NAME

@step
def look() -> tuple[int, str, str]:
    return os.getpid(), "RELEASE", import_late()

@step
def find_pid() -> int:
    return os.getpid()

@step(process=True)
def look_in_process() -> str:
    return import_late()

@shop.handler
async def releases() -> tuple[int, list[str]]:
    pid, *names = await look()
    return pid, [*names, await look_in_process()]

@shop.handler
async def pid() -> int:
    return await find_pid()
"""
# The program's argument, its file in a release, and the folder of the module that it imports late.
SITE = f"venv/lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
LAYOUTS = {
    "file": ("current/shop.py", "shop.py", "."),
    "PYTHONPATH": ("shop", "shop.py", "."),
    "package": ("current.shop", "shop.py", "."),
    "editable": ("shop", "shop.py", "."),
    # These start in the release, and differ in what names the link.
    "shell": ("shop.py", "shop.py", "."),
    "shell with PYTHONPATH": ("shop", "src/shop.py", "src"),
    "service": ("{link}/jobs/shop.py", "jobs/shop.py", "."),
    "unnamed": ("shop.py", "shop.py", "."),
    "venv": ("shop", f"{SITE}/shop.py", SITE),
}


class Host:
    """A folder with releases, and a link to one of them through which the program is found."""

    def __init__(self, folder: Path, layout: str) -> None:
        self.folder, self.layout = folder, layout
        self.program = LAYOUTS[layout][0].format(link=folder / "current")
        is_inside = layout.startswith(("shell", "service", "unnamed"))
        self.directory = folder / "current" if is_inside else folder
        self.python = sys.executable
        if layout == "venv":
            self.python = str(folder / "current/venv/bin/python")
        elif layout == "editable":
            self._create_environment(folder, str(folder / "current"))
            self.python = str(folder / "venv/bin/python")

    def switch(self, name: str, text: str = PROGRAM) -> None:
        """Creates a release, and points the link to it."""
        release, (_, file, modules) = self.folder / name, LAYOUTS[self.layout]
        (release / file).parent.mkdir(parents=True)
        if self.layout == "venv":
            self._create_environment(release)
        statement = "from . import label" if self.layout == "package" else "import label"
        (release / file).write_text(
            text.replace("RELEASE", name).replace("IMPORT_LABEL", statement)
        )
        (release / modules / "label.py").write_text(f"NAME = {name!r}")
        (self.folder / "next").symlink_to(name)
        (self.folder / "next").replace(self.folder / "current")

    @contextmanager
    def serve(self, command: str, *options: str) -> Iterator[None]:
        with ExitStack() as stack:
            patch = stack.enter_context(pytest.MonkeyPatch.context())
            patch.chdir(self.directory)
            patch.setenv("PWD", str(self.directory) if self.layout.startswith("shell") else "/")
            if self.layout == "shell with PYTHONPATH":
                patch.setenv("PYTHONPATH", "src")
            if self.layout == "PYTHONPATH":
                patch.setenv("PYTHONPATH", str(self.folder / "current"))
            arguments = self.program, "--processes", "1", *options
            if command == "run":
                patch.setenv("PYTHONHASHSEED", "1")  # which would let the first worker be forked
                self.node = stack.enter_context(server(self.folder / "data"))
                start = [self.python, "-Pm", "perdure", "run", "--connect", self.node.ingress_url]
                stack.callback(stack.enter_context(subprocess.Popen([*start, *arguments])).kill)
            else:
                self.node = Server(self.folder / "data", *arguments, command=command)
                self.node.command = [self.python, "-P", *self.node.command[1:]]
                stack.enter_context(self.node).start()
            yield

    def wait_for_services(self) -> None:
        wait_for(lambda: self.node.admin("GET", "services")["services"], bool)

    def releases(self) -> set[str]:
        """Returns the releases of the handler, a late import, and a step's process."""
        return {*self.node.call("Shop/releases")[1]}

    def crash(self) -> None:
        os.kill(self.node.call("Shop/pid"), signal.SIGKILL)

    def reload(self, *options: str) -> subprocess.CompletedProcess[str]:
        url = self.node.admin_url
        return run_perdure("reload", "--admin-url", url, *options, cwd=self.directory, code=None)

    def _create_environment(self, parent: Path, *folders: str) -> None:
        venv.create(parent / "venv", symlinks=True)
        lines = [f"import site; site.addsitedir({each!r})" for each in site.getsitepackages()]
        (parent / SITE / "tests.pth").write_text("\n".join([*lines, *folders]))


@pytest.mark.parametrize(
    ("layout", "command"),
    [
        ("file", "up"),
        pytest.param("file", "run", marks=pytest.mark.long),
        pytest.param("PYTHONPATH", "server", marks=pytest.mark.long),
        pytest.param("package", "up", marks=pytest.mark.long),
        pytest.param("editable", "run", marks=pytest.mark.long),
        ("shell", "up"),
        pytest.param("shell", "run", marks=pytest.mark.long),
        pytest.param("shell with PYTHONPATH", "up", marks=pytest.mark.long),
        pytest.param("service", "server", marks=pytest.mark.long),
        pytest.param("service", "run", marks=pytest.mark.long),
        pytest.param("venv", "up", marks=pytest.mark.long),
        pytest.param("venv", "run", marks=pytest.mark.long),
    ],
)
def test_crashed_worker_restarts_on_its_release(tmp_path: Path, layout: str, command: str) -> None:
    host = Host(tmp_path, layout)
    host.switch("one")
    with host.serve(command):
        host.wait_for_services()
        host.switch("broken", "import missing_module")
        assert host.releases() == {"one"}
        assert "missing_module" in host.reload().stderr
        host.crash()
        assert host.releases() == {"one"}
        assert "ModuleNotFoundError" in host.reload("--check").stderr

        host.switch("two")
        assert host.reload("--check").returncode == 0
        host.switch("three")
        wait_for(host.releases, {"two"}.__eq__)
        host.crash()
        assert host.releases() == {"two"}


@pytest.mark.long
def test_recycled_worker_stays_on_its_release(tmp_path: Path) -> None:
    host = Host(tmp_path, "file")
    host.switch("one")
    with host.serve("up", "--max-invocations", "1"):
        host.wait_for_services()
        host.switch("two")
        first = host.node.call("Shop/pid")
        _, names = wait_for(lambda: host.node.call("Shop/releases"), lambda seen: seen[0] != first)
        assert {*names} == {"one"}


@pytest.mark.long
@pytest.mark.parametrize("layout", ["file", "PYTHONPATH", "shell"])
def test_restart_follows_the_link_if_the_release_was_deleted(tmp_path: Path, layout: str) -> None:
    host = Host(tmp_path, layout)
    host.switch("one")
    with host.serve("up"):
        host.wait_for_services()
        host.switch("two")
        shutil.rmtree(tmp_path / "one")
        host.crash()
        assert host.releases() == {"two"}
        assert "handlers.release.deleted" in host.node.log_tail(500)
        host.switch("three")
        host.crash()
        assert host.releases() == {"two"}


@pytest.mark.long
def test_release_that_never_loaded_is_not_kept(tmp_path: Path) -> None:
    host = Host(tmp_path, "file")
    host.switch("broken", "open('tried', 'w').close()\nimport missing_module")
    with host.serve("server"):
        wait_for((tmp_path / "tried").exists, bool)
        host.switch("fixed")
        host.wait_for_services()
        assert host.releases() == {"fixed"}


@pytest.mark.long
@pytest.mark.parametrize("command", ["server", "run"])
def test_reload_is_refused_once_an_unnamed_link_has_moved(tmp_path: Path, command: str) -> None:
    host = Host(tmp_path, "unnamed")
    host.switch("one")
    with host.serve(command):
        host.wait_for_services()
        assert host.reload().returncode == 0
        host.switch("two")
        assert "without naming that link" in host.reload().stderr
        assert host.releases() == {"one"}

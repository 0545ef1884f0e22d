"""A machine of its own for container engines: namespaces of this machine, and a control group.

Engines change the firewall, routes, mounts and control groups. Here they change only those of the
lab. The lab is a process with id 1, and all that it starts ends with it. Connections go out
through slirp4netns, none comes in, and this machine's loopback can't be reached.
"""

import contextlib
import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from tests.support.polling import wait_for
from tools.repository import ROOT

FOLDER = Path(tempfile.gettempdir()) / "perdure-lab"
"""All data of the lab: programs, images, volumes and logs."""
LOGS = FOLDER / "logs"
GROUP = "perdure-lab"
"""The control group of all containers."""
_GROUPS = Path("/sys/fs/cgroup")
_CPU_WEIGHT = (
    6  # times that of one process: with less, nodes lose their leaderships on a busy machine
)
_DNS = "10.0.2.3"  # slirp4netns asks the machine's DNS server
_BOUND_TO_PARENT = ("setpriv", "--pdeathsig", "KILL", "--")
_SPACES = ("--net", "--mount", "--pid", "--uts", "--ipc")


class Missing(Exception):
    """This machine lacks something that the tests need. The text is a sentence that names it."""


def say(text: str) -> None:
    print(f"{time.strftime('%T')} {text}", flush=True)


@contextlib.contextmanager
def preparing() -> Iterator[None]:
    """Lets what fails in this block count as something that this machine lacks.

    Raises:
        Missing: something has failed.
    """
    try:
        yield
    except (OSError, RuntimeError, subprocess.CalledProcessError) as error:
        raise Missing(f"Containers can't be prepared on this machine: {error}") from error


def check_namespaces() -> None:
    """Checks that this process may create a lab.

    Raises:
        Missing: it may not.
    """
    if sys.platform != "linux":
        raise Missing("This needs Linux, because it runs a container engine in namespaces.")
    if os.geteuid() != 0:
        raise Missing(
            "This needs root, because it runs a container engine in namespaces: use sudo."
        )
    made = subprocess.run(["unshare", *_SPACES, "--fork", "true"], capture_output=True, text=True)
    if made.returncode:
        raise Missing(f"This machine allows no namespaces: {made.stderr.strip()}")
    if not Path("/dev/net/tun").exists():
        raise Missing("This machine has no /dev/net/tun, so containers would have no network.")


def run_inside(arguments: Sequence[str], *, keep: bool) -> int:
    """Runs ``python -m tests.system.containers`` with these arguments in a new lab.

    ``keep``: leaves programs and images for the next run.

    Raises:
        Missing: another run hasn't ended.
    """
    LOGS.mkdir(parents=True, exist_ok=True)
    folder = os.open(FOLDER, os.O_RDONLY | os.O_CLOEXEC)  # the lock lasts as long as this process
    try:
        fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        raise Missing(f"Another run uses {FOLDER}: wait for its end.") from error
    with preparing():
        _make_group()
    command = ["unshare", *_SPACES, "--fork", "--kill-child", "--mount-proc", sys.executable]
    inside = subprocess.Popen(
        [*_BOUND_TO_PARENT, *command, "-m", "tests.system.containers", "--inside", *arguments],
        cwd=ROOT,
    )
    try:
        home = os.readlink("/proc/self/ns/net")
        wait_for(
            lambda: os.readlink(f"/proc/{inside.pid}/ns/net") != home, what="the lab's network"
        )
        options = ["--configure", "--mtu=1400", "--disable-host-loopback"]
        with (LOGS / "network.log").open("wb") as log:
            network = subprocess.Popen(
                [*_BOUND_TO_PARENT, "slirp4netns", *options, str(inside.pid), "tap0"],
                stdout=log,
                stderr=log,
            )
        try:
            return _wait(inside)
        finally:
            network.kill()
            network.wait()
    finally:
        inside.kill()
        inside.wait()
        _remove_group()
        if not keep:
            shutil.rmtree(FOLDER)


def enter() -> None:
    """Prepares mounts and network. The first thing that the process with id 1 does."""
    groups, hosts, names = FOLDER / "groups", FOLDER / "hosts", FOLDER / "resolv.conf"
    changed, work = FOLDER / "var", FOLDER / "work"
    for folder in (groups, changed, work):
        folder.mkdir(exist_ok=True)
    hosts.write_text("127.0.0.1 localhost lab\n")
    names.write_text(f"nameserver {_DNS}\n")
    # What engines write to /var is written to the lab's folder.
    layers = f"lowerdir=/var,upperdir={changed},workdir={work}"
    for command in (
        "hostname lab",
        "ip link set lo up",
        f"mount --rbind {_GROUPS} {groups}",
        "mount -t sysfs sysfs /sys",
        f"mount --rbind {groups} {_GROUPS}",
        "mount -t tmpfs tmpfs /run",
        f"mount -t overlay -o {layers} overlay /var",
        f"mount --bind {hosts} /etc/hosts",
        f"mount --bind {names} {Path('/etc/resolv.conf').resolve()}",
        "mount --make-rshared /",
        "sysctl -qw net.ipv4.ip_forward=1",
    ):
        subprocess.run(command.split(), check=True)
    wait_for(lambda: "default" in output("ip", "route"), what="the lab's way out")
    # No program finds the metadata service of a cloud that this machine may run in.
    run("ip", "route", "add", "unreachable", "169.254.0.0/16")


def run(*command: str | Path) -> str:
    """Runs a command, and returns its output.

    Raises:
        RuntimeError: it failed.
    """
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        shown = " ".join(map(str, command))
        raise RuntimeError(f"{shown}\n{done.stdout[-2000:]}{done.stderr[-4000:]}")
    return done.stdout


def output(*command: str | Path) -> str:
    """Returns what a command prints, even if it fails."""
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    return done.stdout


def start(
    name: str, *command: str | Path, environment: Mapping[str, str] | None = None
) -> subprocess.Popen[bytes]:
    """Starts a program that runs as long as the lab. Its output goes to the folder ``logs``."""
    with (LOGS / f"{name}.log").open("wb") as log:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env={**os.environ, **(environment or {})},
            start_new_session=True,
        )


def _wait(inside: subprocess.Popen[bytes]) -> int:
    """Waits for the end, also after Ctrl-C: the process inside gets that too, and cleans up."""
    while True:
        with contextlib.suppress(KeyboardInterrupt):
            return inside.wait()


# --- Control groups -------------------------------------------------------------------------------


def _make_group() -> None:
    """Creates the control group in each hierarchy, with more weight than a single process has."""
    if (_GROUPS / "cgroup.controllers").exists():
        wanted = {"cpu", "cpuset", "io", "memory", "pids"}
        found = wanted & set((_GROUPS / "cgroup.controllers").read_text().split())
        enabled = " ".join(f"+{name}" for name in sorted(found))
        (_GROUPS / "cgroup.subtree_control").write_text(enabled)
        (_GROUPS / GROUP).mkdir(exist_ok=True)
        (_GROUPS / GROUP / "cgroup.subtree_control").write_text(enabled)
        (_GROUPS / GROUP / "cpu.weight").write_text(str(100 * _CPU_WEIGHT))
        return
    for hierarchy in _GROUPS.iterdir():
        if hierarchy.is_symlink() or hierarchy.name == "unified":
            continue
        group = hierarchy / GROUP
        group.mkdir(exist_ok=True)
        for name in ("cpuset.cpus", "cpuset.mems"):
            if (group / name).exists():
                (group / name).write_text((hierarchy / name).read_text())
        if (group / "cpu.shares").exists():
            (group / "cpu.shares").write_text(str(1024 * _CPU_WEIGHT))


def _remove_group() -> None:
    """Removes the control groups that the engines have left behind. Their processes have ended."""
    tops = [_GROUPS / GROUP, *_GROUPS.glob(f"*/{GROUP}")]
    for top in tops:
        for folder, _, _ in os.walk(top, topdown=False):
            wait_for(partial(_is_removed, folder), what=f"the end of {folder}")


def _is_removed(folder: str) -> bool:
    with contextlib.suppress(OSError):
        os.rmdir(folder)
    return not os.path.exists(folder)

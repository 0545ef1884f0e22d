"""An ext4 file system on a loop device, whose backing file is served by ``model.py``.

The devices are created and removed outside the sandbox, because they belong to no namespace and
would outlive an interrupted run. Mounts exist only inside it.
"""

import errno
import fcntl
import os
import shutil
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import NamedTuple

from bench import sandbox
from bench.processes import READY_SECONDS, ROOT, BenchFailed, SystemUnavailable
from bench.volume.model import UNLIMITED, Limits

_LOOP_CONTROL = "/dev/loop-control"
_LOOP_CTL_ADD, _LOOP_CTL_REMOVE = 0x4C80, 0x4C81
_FIRST_DEVICE = 1_000  # `losetup --find` prefers lower numbers, so other programs leave ours alone
_VOLUME_BYTES = 4 << 30
_SECTOR_BYTES = 512
_QUIET_SECONDS = 1.5  # longer than the interval at which tables are flushed
# Like a cloud volume, the device has no volatile cache and splits requests at 256 KiB.
_QUEUE = {"write_cache": "write through", "max_sectors_kb": "256", "read_ahead_kb": "128"}


class Traffic(NamedTuple):
    """What the kernel has sent to a device."""

    reads: int
    writes: int
    bytes_read: int
    bytes_written: int

    @property
    def operations(self) -> int:
        return self.reads + self.writes


class Volume:
    """A file system at ``path``, which has no limits until ``limit`` is called."""

    def __init__(self, path: Path, device: Path, model: "subprocess.Popen[str]") -> None:
        self.path = path
        self._device = device
        self._model = model

    def limit(self, limits: Limits) -> None:
        _set_limits(self._model, limits)

    @contextmanager
    def mount_at(self, folder: Path) -> Iterator[None]:
        """Also mounts the volume at ``folder``, to count that folder's traffic separately."""
        folder.mkdir()
        _run("mount", "--bind", self.path, folder)
        try:
            yield
        finally:
            _run("umount", "--lazy", folder)

    def settle(self) -> Traffic:
        """Waits until background writes have ended, and returns the traffic so far."""
        deadline = time.monotonic() + READY_SECONDS
        traffic, changed_at = self.read_traffic(), time.monotonic()
        while time.monotonic() - changed_at < _QUIET_SECONDS:
            if time.monotonic() > deadline:
                raise BenchFailed(f"the volume was still busy after {READY_SECONDS:.0f} s")
            time.sleep(0.05)
            if (latest := self.read_traffic()) != traffic:
                traffic, changed_at = latest, time.monotonic()
        _run("sync", "--file-system", self.path)
        return self.read_traffic()

    def read_traffic(self) -> Traffic:
        fields = [int(each) for each in (_sysfs(self._device) / "stat").read_text().split()]
        return Traffic(fields[0], fields[4], fields[2] * _SECTOR_BYTES, fields[6] * _SECTOR_BYTES)


def check_available() -> None:
    """Raises SystemUnavailable, with the reason, if this machine can't model a volume."""
    if not sandbox.can_isolate():
        raise SystemUnavailable("it needs root on Linux, and the right to create namespaces")
    for name, path in (("FUSE", "/dev/fuse"), ("loop devices", _LOOP_CONTROL)):
        try:
            os.close(os.open(path, os.O_RDWR))
        except OSError as error:
            raise SystemUnavailable(f"it needs {name} ({path}: {error.strerror})") from error
    for program in ("losetup", "mkfs.ext4"):
        if not shutil.which(program):
            raise SystemUnavailable(f"{program} is not installed")


@contextmanager
def loop_device(work: Path) -> Iterator[None]:
    """Creates a loop device for ``mount_volume``. The settings of existing devices don't change."""
    with open(_LOOP_CONTROL, "rb") as control:
        number = next(
            each
            for each in count(_FIRST_DEVICE)
            if _control(control.fileno(), _LOOP_CTL_ADD, each, errno.EEXIST)
        )
        try:
            major, minor = Path(f"/sys/block/loop{number}/dev").read_text().split(":")
            node = work / f"loop{number}"
            if Path("/dev", node.name).exists():
                node.symlink_to(Path("/dev", node.name))
            else:  # A container's /dev doesn't show new devices.
                os.mknod(node, stat.S_IFBLK | 0o600, os.makedev(int(major), int(minor)))
            yield
        finally:
            wait_until(
                lambda: _control(control.fileno(), _LOOP_CTL_REMOVE, number, errno.EBUSY),
                f"loop{number} to be removed",
            )


@contextmanager
def mount_volume(work: Path) -> Iterator[Volume]:
    """Mounts an empty volume on one of the unused loop devices in ``work``."""
    device = next(each for each in sorted(work.glob("loop*")) if not _is_attached(each))
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=work)))
        image, served, path = folder / "image", folder / "served", folder / "mount"
        path.mkdir()
        served.touch()
        image.touch()
        os.truncate(image, _VOLUME_BYTES)
        # Lazy initialization would write in the background during the measurements.
        _run("mkfs.ext4", "-q", "-N", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0", image)
        command = [sys.executable, "-m", "bench.volume.model", str(served), str(image)]
        pipe = subprocess.PIPE
        model = stack.enter_context(
            subprocess.Popen(
                command, stdin=pipe, stdout=pipe, text=True, cwd=ROOT, start_new_session=True
            )
        )
        _set_limits(model, UNLIMITED)
        stack.callback(_run, "umount", "--lazy", served)
        _run("losetup", "--direct-io=on", device.resolve(), served)
        stack.callback(wait_until, lambda: not _is_attached(device), f"{device.name} to detach")
        try:
            for name, value in _QUEUE.items():
                (_sysfs(device) / "queue" / name).write_text(value)
            _run("mount", device.resolve(), path)
        finally:  # This takes effect when the device is no longer mounted.
            _run("losetup", "--detach", device.resolve())
        stack.callback(_run, "umount", "--lazy", path)
        stack.callback(_set_limits, model, UNLIMITED)
        yield Volume(path, device, model)


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + READY_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise BenchFailed(f"timed out waiting for {what}")
        time.sleep(0.02)


def _set_limits(model: "subprocess.Popen[str]", limits: Limits) -> None:
    assert model.stdin and model.stdout
    print(*limits, file=model.stdin, flush=True)
    if not model.stdout.readline():
        raise BenchFailed(f"the model of the volume exited with {model.wait()}")


def _control(control: int, request: int, number: int, refusal: int) -> bool:
    """Sends a request to the loop driver. Returns False if it fails with the error ``refusal``."""
    try:
        fcntl.ioctl(control, request, number)
    except OSError as error:
        if error.errno != refusal:
            raise
        return False
    return True


def _sysfs(device: Path) -> Path:
    return Path("/sys/block", device.name)


def _is_attached(device: Path) -> bool:
    return (_sysfs(device) / "loop").exists()


def _run(*command: str | Path) -> None:
    finished = subprocess.run(command, capture_output=True, text=True)
    if finished.returncode:
        raise BenchFailed(f"{command[0]} failed: {finished.stderr.strip()}")

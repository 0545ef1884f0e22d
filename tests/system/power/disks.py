"""Real file systems on drives that can lose power.

A loop device turns each file of ``drive_server`` into a block device. The mounts are in a private
namespace and the loop devices detach themselves, so nothing remains even if this process is killed.
"""

import ctypes
import errno
import fcntl
import os
import random
import shutil
import struct
import subprocess
import sys
from collections.abc import Iterable, Sequence
from multiprocessing import Pipe
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.child_process import ROOT
from tests.support.polling import wait_for
from tests.system.namespaces.machine import enter_mount_namespace
from tests.system.power.drive import Tear


class FileSystem(NamedTuple):
    type: str
    mkfs_options: str
    mount_options: str


# Without lazy initialization, ext4 doesn't write in the background.
_MKFS_EXT4 = "-q -F -b 4096 -m 0 -E lazy_itable_init=0,lazy_journal_init=0"
FILE_SYSTEMS = {
    "ext4": FileSystem("ext4", _MKFS_EXT4, "errors=remount-ro"),
    "ext4-writeback": FileSystem("ext4", _MKFS_EXT4, "errors=remount-ro,data=writeback"),
    "xfs": FileSystem("xfs", "-q -f", "nouuid"),
    "btrfs": FileSystem("btrfs", "-q -f -m single", "nodiscard"),
}
_IMAGE_BYTES = 2 << 30  # Images are sparse.
_LOOP_CTL_GET_FREE, _LOOP_CONFIGURE, _LO_FLAGS_AUTOCLEAR = 0x4C82, 0x4C0A, 4
_LOOP_CONFIG_BYTES = 304
_libc = ctypes.CDLL(None, use_errno=True)


def missing_requirements(file_systems: Iterable[str]) -> list[str]:
    """Returns the permissions, devices and commands that this machine lacks."""
    commands = {"cp", "mount", *(f"mkfs.{FILE_SYSTEMS[name].type}" for name in file_systems)}
    return [
        *(["root"] if os.geteuid() else []),
        *(path for path in ("/dev/fuse", "/dev/loop-control") if not Path(path).exists()),
        *(f"the command {name}" for name in sorted(commands) if not shutil.which(name)),
    ]


class Rack:
    """Starts the drive server, and moves this process into a new mount namespace."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.drives = folder / "drives"
        self.disks: list[Disk] = []
        fuse = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)
        self._connection, theirs = Pipe()
        descriptors = (fuse, theirs.fileno())
        # The server stays outside the namespace. As its last member, it would have to unmount the
        # disks while exiting, and would wait for its own responses.
        self._server = subprocess.Popen(
            [sys.executable, "-m", "tests.system.power.drive_server", *map(str, descriptors)],
            cwd=ROOT,
            pass_fds=descriptors,
            start_new_session=True,
        )
        theirs.close()
        enter_mount_namespace()
        self.drives.mkdir()
        _mount("drives", self.drives, "fuse", f"fd={fuse},rootmode=40000,user_id=0,group_id=0")
        os.close(fuse)
        self._connection.send("mounted")

    def call(self, *request: object) -> Any:
        """Calls a method of ``DriveServer``."""
        self._connection.send(request)
        return self._connection.recv()

    def cut(self, disks: Iterable["Disk"]) -> None:
        """Cuts the power of these disks simultaneously."""
        self.call("cut", [disk.number for disk in disks])

    def close(self) -> None:
        self.cut(self.disks)
        for disk in self.disks:
            disk.unmount()
        self._connection.close()
        self._server.wait()


class Disk:
    """A new file system, mounted at ``path``."""

    def __init__(self, rack: Rack, path: Path, file_system: str) -> None:
        self.path = path
        self._rack = rack
        self._file_system = kind = FILE_SYSTEMS[file_system]
        self._image = rack.folder / f"{path.name}.img"
        self._saved_image = self._image.with_suffix(".saved.img")
        self._loop: int | None = None
        with self._image.open("xb") as image:
            image.truncate(_IMAGE_BYTES)
        mkfs = [f"mkfs.{kind.type}", *kind.mkfs_options.split(), self._image]
        subprocess.run(mkfs, check=True, stdout=subprocess.DEVNULL)
        self.number: int = rack.call("add", self._image)
        rack.disks.append(self)
        path.mkdir(exist_ok=True)
        self._mount()

    @property
    def is_cut(self) -> bool:
        return self._rack.call("read_attribute", self.number, "is_cut")

    @property
    def flushes(self) -> int:
        return self._rack.call("read_attribute", self.number, "flushes")

    @property
    def failed_writes(self) -> int:
        return self._rack.call("read_attribute", self.number, "failed_writes")

    def attach(self, pid: int) -> None:
        """Makes a cut kill this child process, which must lead a group, and its descendants."""
        self._rack.call("attach", self.number, pid)

    def aim(self, flush: int, after: bytes = b"", others: Sequence["Disk"] = ()) -> None:
        """Plans a cut, as ``Drive.aim`` does. The other disks lose power at the same moment."""
        self._rack.call("aim", self.number, flush, after, [disk.number for disk in others])

    def fail_writes(self, containing: bytes, count: int) -> None:
        """Fails the next ``count`` writes that contain these bytes with an I/O error."""
        self._rack.call("fail_writes", self.number, containing, count)

    def repair(self) -> None:
        self.fail_writes(b"", 0)

    def power_cycle(self, tear: Tear, dice: random.Random) -> int:
        """Cuts the power if it is still on, and mounts what survives.

        Returns the number of bytes that were in the drive's cache.
        """
        self._rack.cut([self])
        self.unmount()
        unflushed_bytes = self._rack.call("power_on", self.number, tear, dice.getrandbits(32))
        self._mount()
        return unflushed_bytes

    def save(self) -> None:
        """Saves the content for ``revert``. No process may be using the disk."""
        self.unmount()
        _copy(self._image, self._saved_image)
        self._mount()

    def revert(self) -> None:
        """Kills the disk's processes, and returns to the saved content."""
        self._rack.cut([self])
        self.unmount()
        self._rack.call("power_on", self.number, Tear.NONE, 0)
        _copy(self._saved_image, self._image)
        self._mount()

    def unmount(self) -> None:
        if self._loop is None:
            return
        if self.path.is_mount():
            # Killed processes take a moment to close their files.
            wait_for(lambda: _libc.umount(bytes(self.path)) == 0, what=f"{self.path} is unmounted")
        os.close(self._loop)
        self._loop = None

    def _mount(self) -> None:
        device, self._loop = _open_loop_device(self._rack.drives / str(self.number))
        _enable_flushes(device)
        _mount(device, self.path, self._file_system.type, self._file_system.mount_options)


def _open_loop_device(path: Path) -> tuple[str, int]:
    """Returns the name and a descriptor of a loop device that lasts as long as it is in use."""
    with path.open("r+b", buffering=0) as backing, open("/dev/loop-control", "rb") as control:
        config = struct.pack("=2I52xI", backing.fileno(), 512, _LO_FLAGS_AUTOCLEAR)
        while True:
            device = f"/dev/loop{fcntl.ioctl(control, _LOOP_CTL_GET_FREE)}"
            descriptor = os.open(device, os.O_RDWR)
            try:
                fcntl.ioctl(descriptor, _LOOP_CONFIGURE, config.ljust(_LOOP_CONFIG_BYTES, b"\0"))
            except OSError as error:
                os.close(descriptor)
                if error.errno != errno.EBUSY:  # Another process has just taken the device.
                    raise
            else:
                return device, descriptor


def _enable_flushes(device: str) -> None:
    """A loop device retains this setting from earlier users, and otherwise drops all flushes."""
    setting = Path("/sys/block", Path(device).name, "queue/write_cache")
    if setting.read_text().strip() != "write back":
        setting.write_text("write back")


def _mount(source: str, path: Path, kind: str, options: str) -> None:
    if _libc.mount(source.encode(), bytes(path), kind.encode(), 0, options.encode()):
        number = ctypes.get_errno()
        raise OSError(number, f"can't mount {kind}: {os.strerror(number)}")


def _copy(source: Path, target: Path) -> None:
    subprocess.run(["cp", "--sparse=always", source, target], check=True)

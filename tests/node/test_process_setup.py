"""Limits of open files, and advice for starts that the operating system refuses."""

import enum
import errno
import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from perdure.core.errors import DataDirectoryUnwritable, DiskFull, PerdureError
from perdure.core.limits import SERVER_CONNECTIONS_MAX
from perdure.node.process_setup import allow_open_files, explain_start_failure, set_up_enums
from perdure.web.server import ServerLimits

_PROGRAM = """
import resource, sys
from perdure.node.process_setup import allow_open_files

resource.setrlimit(resource.RLIMIT_NOFILE, (64, 300))
print(allow_open_files(), *resource.getrlimit(resource.RLIMIT_NOFILE))
"""


def test_enums_lose_nothing_but_the_detour() -> None:
    class Mixed(enum.Enum):
        name = 1  # hides a property of its members
        OTHER = 2

    set_up_enums()
    assert "__getattr__" not in vars(enum.EnumMeta)
    assert [Mixed.name.value, Mixed.OTHER.value, Mixed["OTHER"].name] == [1, 2, "OTHER"]
    with pytest.raises(AttributeError, match="MISSING"):
        Mixed.MISSING  # noqa: B018


@pytest.mark.slow
def test_open_file_limit_is_raised_to_hard_limit() -> None:
    command = [sys.executable, "-c", _PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["300", "300", "300"]


def test_open_file_limit_is_raised_as_far_as_macos_allows(monkeypatch: pytest.MonkeyPatch) -> None:
    """There the kernel has a lower limit than getrlimit returns."""
    limits = [256, resource.RLIM_INFINITY]

    def setrlimit(_: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")
        limits[0] = wanted[0]

    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert 5_120 < allow_open_files() <= 10_240


@pytest.mark.parametrize(
    ("files", "connections"),
    [(1_000, 500), (1 << 20, SERVER_CONNECTIONS_MAX), (-1, SERVER_CONNECTIONS_MAX)],
)
def test_connection_limit_leaves_files_for_log(
    files: int, connections: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def getrlimit(_: int) -> tuple[int, int]:
        return files, files

    monkeypatch.setattr(resource, "getrlimit", getrlimit)
    assert ServerLimits().connections_max == connections


@pytest.mark.parametrize(
    ("number", "kind"),
    [
        (errno.EACCES, DataDirectoryUnwritable),
        (errno.EROFS, DataDirectoryUnwritable),
        (errno.ENOSPC, DiskFull),
        (errno.EIO, DataDirectoryUnwritable),
        (errno.EINVAL, None),
    ],
)
def test_start_failure_of_operating_system_has_advice(
    number: int, kind: type[PerdureError] | None
) -> None:
    """A command that root runs leaves files that the node's user can't write."""
    error = OSError(number, os.strerror(number), "/data/node-1/metadata/nodes.1.tmp")
    found = explain_start_failure(error, Path("/data"))
    assert type(found) is (kind or type(None))
    if found is not None:
        assert "/data/node-1/metadata/nodes.1.tmp" in str(found)

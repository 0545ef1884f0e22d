"""Which supervisors `perdure reload` reaches if containers share a temporary directory."""

import asyncio
import os
import tempfile
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from perdure.core.clock import SystemClock
from perdure.core.processes.worker_group import WorkerGroup
from perdure.sdk.serving import reloading


@pytest.fixture
def shared(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # `tmp_path` is too long for sockets
        monkeypatch.setattr(tempfile, "tempdir", folder)
        yield Path(folder)


def reload_from(container: str, pid: int | None) -> set[str]:
    """Returns the containers that are reloaded. Their supervisors have one directory and PID."""

    async def main() -> set[str]:
        groups = {name: WorkerGroup([], 0, 0, SystemClock(), {}) for name in ("one", "two")}
        async with AsyncExitStack() as stack:
            patch = stack.enter_context(pytest.MonkeyPatch.context())
            for name, group in groups.items():
                group.reload_failure = "cleared by a reload"
                patch.setattr(reloading, "pid_namespace", name.__str__)
                await stack.enter_async_context(reloading.accept_reloads(group, "unix:unused"))
            patch.setattr(reloading, "pid_namespace", container.__str__)
            await asyncio.to_thread(reloading.reload_supervisors, pid, 10)
        return {name for name, group in groups.items() if not group.reload_failure}

    return asyncio.run(main())


@pytest.mark.parametrize("has_pid", [False, True])
@pytest.mark.parametrize(
    ("container", "reloaded"), [("one", {"one"}), ("two", {"two"}), ("sidecar", {"one", "two"})]
)
def test_own_container_is_preferred(
    shared: Path, container: str, reloaded: set[str], has_pid: bool
) -> None:
    assert reload_from(container, os.getpid() if has_pid else None) == reloaded


def test_socket_without_room_for_a_namespace_is_reached(
    shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spare = reloading._PATH_BYTES_MAX - len(bytes(reloading._choose_path()))
    (folder := shared / ("x" * spare)).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    assert reload_from("two", None) == {"two"}

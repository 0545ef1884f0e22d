"""A server with a disk that fills up: run as ``unshare --map-root-user --mount python -m …
FOLDER``.

The data directory is on a small file system in memory. It is mounted here, and disappears with this
process.

While the disk is full, new requests must get status 503 with LOG0003, and existing data must be
readable, even after a crash. When there is space again, everything must work. No acknowledged
invocation may be lost.
"""

import asyncio
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.support.calls import Response, post_json
from tests.support.child_process import ProcessFailed
from tests.support.polling import DEADLINE_SECONDS, until
from tests.support.server_process import ServerProcess
from tests.system.process.commands import perdure
from tests.system.process.driver import CrashRun, RunOptions, Submission
from tests.system.process.processes import EXIT_START
from tests.system.process.programs import RUNNER, Program, Step, encode

_DISK_BYTES = 320 * 1024 * 1024
_PADDING_BYTES = 1024 * 1024
_PURGE_ROOM_BYTES = 140 * 1024 * 1024
_SENDS_MAX = 200
SCENARIO_SECONDS = 3 * DEADLINE_SECONDS  # it starts the server several times


@dataclass(slots=True)
class Filler:
    """A file that uses all remaining space."""

    path: Path

    def fill(self) -> None:
        with self.path.open("ab", buffering=0) as file:
            for size in (1024 * 1024, 4096):
                try:
                    while file.write(bytes(size)) == size:
                        pass
                except OSError:
                    pass

    def remove(self) -> None:
        self.path.unlink()


class Sender:
    """Sends padded programs once each, and records which were accepted."""

    def __init__(self, run: CrashRun) -> None:
        self._run = run
        self._count = 0

    async def send(self) -> Response:
        """Sends another program without repeating the request."""
        name = f"p{self._count}"
        self._count += 1
        program = Program(
            name=name,
            service=RUNNER,
            key="",
            ops=(Step(is_flaky=False),),
            padding_bytes=_PADDING_BYTES,
        )
        response = await post_json(
            self._run.server.ingress_port,
            f"/{RUNNER}/run/send",
            encode(program),
            {"idempotency-key": name},
        )
        if response.status == 202:
            submission = Submission(program, response.json()["invocationId"])
            self._run.submissions.append(submission)
        return response

    async def send_until_refused(self) -> None:
        for _ in range(_SENDS_MAX):
            response = await self.send()
            if response.status != 202:
                assert response.status == 503, response
                assert b"LOG0003" in response.body, response
                return
        raise AssertionError("no request is refused with a full disk")

    async def send_until_accepted(self) -> None:
        await until(self.send, lambda response: response.status == 202)


async def scenario(folder: Path) -> None:
    disk = folder / "disk"
    run = CrashRun(folder, RunOptions(seed=0, kills=0), ServerProcess(disk))
    run.server.log_path = folder / "server.log"
    filler = Filler(disk / "filler")
    try:
        async with asyncio.timeout(SCENARIO_SECONDS):
            await _fill_and_free(run, filler)
    except BaseException:
        print(run.server.log_tail(), flush=True)
        raise
    finally:
        run.close()


async def _fill_and_free(run: CrashRun, filler: Filler) -> None:
    await run.start()
    sender = Sender(run)
    await sender.send_until_accepted()
    await run.attach_all()
    filling = asyncio.ensure_future(_keep_full(run, filler))
    await sender.send_until_refused()
    await run.attach(run.submissions[0])
    await run.server.wait_healthy(admin_statuses=(503,))
    await until(lambda: "disk.reserve.reached" in run.server.log_path.read_text())
    filling.cancel()
    filler.remove()
    await sender.send_until_accepted()
    await run.server.wait_healthy()
    await run.attach_all()

    filler.fill()
    await sender.send_until_refused()
    await restart_without_room(run, filler)
    await sender.send_until_accepted()
    await run.attach_all()

    filler.fill()
    await restart_without_room(run, filler)
    await run.attach_all()
    assert run.server.terminate() == 0
    run.server.start()
    await run.server.wait_healthy()
    await run.attach_all()
    run.check({})
    assert not run.violations, run.violations
    await _purge(run, sender, filler)


async def _purge(run: CrashRun, sender: Sender, filler: Filler) -> None:
    """Fills the disk with invocations, and follows docs/troubleshooting.md to free it."""
    filler.fill()
    os.truncate(filler.path, max(0, filler.path.stat().st_size - _PURGE_ROOM_BYTES))
    await sender.send_until_accepted()
    await sender.send_until_refused()
    await run.attach_all()
    purge = ("invocations", "purge", "--service", RUNNER, "--status", "completed", "--yes")
    for words in (("disk", "status"), purge):
        code, output = await asyncio.to_thread(perdure, run.server, *words)
        assert code == 0, output
    run.submissions.clear()
    await sender.send_until_accepted()
    await run.attach_all()
    assert not run.violations, run.violations


async def _keep_full(run: CrashRun, filler: Filler) -> None:
    """Also takes the space that the server frees when it finds the disk full."""
    while True:
        filler.fill()
        await run.wait_briefly()


async def restart_without_room(run: CrashRun, filler: Filler) -> None:
    """Kills the server and starts it on the full disk. It must serve existing data, or say why
    it can't."""
    run.server.kill()
    run.server.start()
    try:
        await run.server.wait_healthy(admin_statuses=(200, 503))
    except ProcessFailed as failure:
        assert "[LOG0003]" in str(failure), failure
        assert run.server.exit_code() == EXIT_START
        filler.remove()
        run.server.start()
        await run.server.wait_healthy()
    else:
        await run.attach(run.submissions[0])
        filler.remove()


def main() -> None:
    folder = Path(sys.argv[1])
    disk = folder / "disk"
    disk.mkdir(parents=True, exist_ok=True)
    options = f"size={_DISK_BYTES}"
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(disk)], check=True)
    asyncio.run(scenario(folder))


if __name__ == "__main__":
    main()

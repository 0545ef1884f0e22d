"""Creates snapshots from the command line, and checks that a restore has lost no work."""

import asyncio
import time

from tests.support.calls import post_json, request
from tests.support.command_line import run_perdure
from tests.support.polling import DEADLINE_SECONDS, until
from tests.support.server_process import ServerProcess
from tests.system.process.driver import CrashRun, Submission
from tests.system.process.ledger import LedgerReader
from tests.system.process.model import Observed, check_outcome
from tests.system.process.programs import FLOW, awakeable_value

UNFINISHED = "scheduled,pending,ready,running,backing-off,suspended,paused"


def perdure(*arguments: str, environment: dict[str, str] | None = None) -> str:
    """Runs the command and returns its output."""
    return run_perdure(*arguments, environment=environment).stdout


async def create_cluster_snapshots(admin_port: int) -> dict:
    """Creates a set and returns its description. Tries again while leaders are changing."""

    async def read_status() -> dict:
        return (await request(admin_port, "GET", "/perdure/snapshots")).json()

    async def wait_idle() -> dict:
        return await until(read_status, lambda status: not status["is_taking"])

    async def create() -> dict | None:
        before = await wait_idle()
        response = await post_json(admin_port, "/perdure/snapshots", {})
        assert response.status in (200, 202, 503), response
        if response.status == 200:
            return response.json()
        # Another request would queue behind this one, and also take too long for a response.
        after = await wait_idle()
        has_succeeded = response.status == 202 and after["failures"] == before["failures"]
        return after["sets"][0] if has_succeeded else None

    return await until(create, timeout=3 * DEADLINE_SECONDS)


async def create_snapshots(server: ServerProcess) -> str:
    """Creates a set of snapshots and returns its name."""
    # The request may have to wait for the set that the node takes when it starts.
    document = await create_cluster_snapshots(server.admin_port)
    assert [row["partition"] for row in document["partitions"]] == list(range(8))
    return str(document["name"])


async def wait_ended(run: CrashRun) -> None:
    """Waits until all invocations of the node have completed."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            response = await request(
                run.server.admin_port, "GET", f"/perdure/invocations?status={UNFINISHED}"
            )
            assert response.status == 200, response
            if not response.json()["invocations"] and "cursor" not in response.json():
                return
            await resolve_all(run)
            await run.wait_briefly()


async def check_kept(
    run: CrashRun, acknowledged: list[Submission], known: dict[str, object]
) -> None:
    """Checks that all acknowledged invocations complete, with the outcomes that were already
    known."""
    for submission in run.submissions:  # the snapshots may have some that came after these
        if submission.program.service == FLOW:
            await run.resolve_promises(submission.program)
    await wait_ended(run)
    observed = Observed()
    for submission in acknowledged:
        submission.outcome = None
        await run.attach(submission)
        check_outcome(submission.program, submission.outcome, observed)
        if submission.invocation in known:
            assert submission.outcome == known[submission.invocation], submission.program.name
    assert not observed.violations
    assert not run.violations


async def resolve_all(run: CrashRun) -> None:
    """Resolves all awakeables again, because the restored node may lack some of the values."""
    reader = LedgerReader(run.service.ledger_path)
    lines = [line for line in reader.read_new() if line.kind == "wake"]
    reader.close()
    for line in lines:
        path = f"/restate/awakeables/{line.value}/resolve"
        await post_json(run.server.ingress_port, path, awakeable_value(*line.operation_id), {})


async def wait_backed_up(admin_port: int) -> None:
    """Waits until a node reports that everything up to now can be restored."""
    began = time.monotonic()

    async def is_backed_up() -> bool:
        waited_ms = (time.monotonic() - began) * 1000
        status = (await request(admin_port, "GET", "/perdure/snapshots")).json()
        return status["backup_lag_ms"] < waited_ms

    await until(is_backed_up)

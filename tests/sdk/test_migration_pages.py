"""The examples of "Coming from Temporal" and "Coming from Celery", and the pages' claims."""

import asyncio
import re
import subprocess
import sys
from pathlib import Path

import pytest

from perdure import (
    DeadlineExceeded,
    Pool,
    Retry,
    Service,
    TerminalError,
    Workflow,
    continue_as_new,
    handler,
    label,
    mapping,
    signal,
    state,
    step,
)
from perdure.testing import Stuck

PAGES = Path(__file__).parents[2] / "docs/python"
DAY = 86_400

family = Service("Family", elsewhere=True)


@family.handler
async def child() -> None:
    await asyncio.sleep(DAY)


@family.handler
async def parent(ending: str) -> None:
    if ending == "continued":
        return
    child.using(labels={"by": "send"}).send()
    call = child.using(labels={"by": "call"})()
    await (call if ending in ("cancel", "kill") else asyncio.sleep(10))
    if ending == "fail":
        raise TerminalError("no")
    if ending == "continue":
        continue_as_new("continued")


class Counter(Workflow, elsewhere=True):
    total = state(0)
    notes = mapping(str)

    @handler(labels={"name": "{key}"}, deadline=10 * DAY)
    async def run(self) -> None:
        try:
            await asyncio.sleep(DAY)
            self.total += await signal("add", int)
        except asyncio.CancelledError:
            label(stage="cleaned")
            raise
        continue_as_new()

    @handler
    async def read(self) -> int:
        return self.total

    @handler
    async def write(self, is_mapping: bool) -> None:
        if is_mapping:
            self.notes["a"] = "b"
        self.total = 1


@pytest.mark.long
@pytest.mark.parametrize(("page", "tests"), [("from-temporal.md", 1), ("from-celery.md", 2)])
def test_examples_pass(tmp_path, page, tests):
    blocks = re.findall(r"```python\n(.*?)```", (PAGES / page).read_text(), re.DOTALL)
    (tmp_path / "test_page.py").write_text("\n".join(blocks))
    command = [sys.executable, "-m", "pytest", "-W", "error", "test_page.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert f"{tests} passed" in done.stdout, done.stdout + done.stderr
    assert done.returncode == 0


@pytest.mark.filterwarnings("ignore:.*without `await`")
@pytest.mark.parametrize("ending", ["return", "fail", "continue", "cancel", "kill"])
def test_children_outlive_a_parent_unless_it_is_stopped(durable, ending):
    durable.serve(family)
    run = durable.client.send(parent, ending)
    if ending in ("cancel", "kill"):
        getattr(run, ending)()
    durable.advance(seconds=60)
    assert run.describe().completed_at is not None
    found = {each.labels["by"]: each.status for each in durable.client.list(handler=child)}
    expected = {"cancel": "cancelled", "kill": "killed"}.get(ending, "suspended")
    assert found == {"send": "killed" if ending == "kill" else "suspended", "call": expected}


def test_signals_state_labels_and_deadline_survive_continue_as_new(durable):
    durable.serve(Counter)
    client = durable.client
    run = client.send(Counter("a").run)
    for number in (1, 2, 4):
        run.signal("add", number)
    with pytest.raises(DeadlineExceeded):
        run.result()
    assert client.call(Counter("a").read) == 7
    assert run.describe().labels == {"name": "a", "stage": "cleaned"}


def test_workflow_key_is_used_once_until_retention_ends(durable):
    durable.serve(Counter)
    client = durable.client
    run = client.send(Counter("a").run)
    run.kill()
    assert client.send(Counter("a").run).describe().status == "killed"
    with pytest.raises(TerminalError, match="already invoked") as raised:
        client.call(Counter("a").run)
    assert raised.value.code == 409
    durable.advance(hours=25)
    assert client.send(Counter("a").run).describe().completed_at is None


@pytest.mark.parametrize("is_mapping", [False, True])
def test_only_run_writes_a_workflows_state(durable, is_mapping):
    durable.serve(Counter)
    with pytest.raises(Stuck, match="`run` with a promise"):
        _ = durable.run(Counter("a").write, is_mapping).result


def test_joined_callers_share_the_retries_of_one_invocation(durable):
    service = Service("Accounts", elsewhere=True)

    @step(retry=Retry(total=100, jitter=0.2))
    async def fetch() -> None: ...

    @service.handler(unique="{input:/account}", pools=Pool("api", rate="10/s"))
    async def sync(account: str) -> None:
        await fetch()

    durable.serve(service)
    attempts = durable.stub(fetch, fails=[OSError("down")] * 100)
    runs = [durable.client.using(delay=1).send(sync, "acme") for _ in range(2)]
    for run in runs:
        with pytest.raises(TerminalError, match="down"):
            run.result()
    assert len(attempts.calls) == 8  # the delays add up to 64 to 77 seconds, and the next is 60

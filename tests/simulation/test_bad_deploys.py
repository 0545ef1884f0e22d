"""Callers that are deployed before their workers, and how failures are reported after a deploy."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any, Literal
from urllib.parse import urlencode

import pytest
from tests.simulation.harness.product.single_node import SingleNode

from perdure import (
    App,
    Object,
    PauseForPeople,
    Pool,
    Service,
    TerminalError,
    handler,
    invocation,
    step,
)

pytestmark = pytest.mark.slow

HOUR = 3600


class Release:
    """One version of a print shop. Version 2 adds a paper size, and version 3 a parameter."""

    def __init__(self, version: int, *, is_pooled: bool = False) -> None:
        printed = self.printed = list[str]()
        shop = Service("Shop", elsewhere=True)
        paper: Any = Literal["A4"] if version == 1 else Literal["A4", "A3"]

        @step
        async def press(job: str) -> None:
            printed.append(job)

        async def print_one(size: paper) -> None:
            assert not [name for name in invocation().headers if name.startswith("x-perdure")]
            await press(size)

        async def print_many(size: paper, copies: int = 1) -> None:
            await press(f"{size} x {copies}")

        class Tray(Object, elsewhere=True):
            @handler(shared=True)
            async def check(self, size: paper) -> None: ...

        pools = [Pool("press", concurrency=1)] if is_pooled else []
        self.print = shop.handler(name="print", pools=pools)(
            print_one if version < 3 else print_many
        )
        self.shop, self.tray, self.app = shop, Tray, App(shop, Tray)


def simulate(app: App, seed: int = 0) -> Callable[[Callable[[SingleNode], Awaitable[None]]], None]:
    """Returns a decorator that immediately runs a scenario on a node with ``app`` deployed."""
    node = SingleNode(random.Random(seed), retention_s=24 * HOUR)

    async def run(scenario: Callable[[SingleNode], Awaitable[None]]) -> None:
        await node.start(app)
        try:
            await scenario(node)
        finally:
            await node.stop()

    return lambda scenario: node.run(run(scenario))


async def read(node: SingleNode, path: str, **query: str) -> Any:
    status, document = await node.admin("GET", f"{path}?{urlencode(query)}")
    assert status == 200, document
    return document


async def status_after(seconds: float, node: SingleNode, sent: Any) -> str:
    await asyncio.sleep(seconds)
    return (await read(node, f"/perdure/invocations/{sent.id}"))["reason"]["code"]


def events(caplog: pytest.LogCaptureFixture, name: str) -> list[dict[str, Any]]:
    return [record.fields for record in caplog.records if record.msg == name]


@pytest.mark.parametrize("is_pooled", [False, True])
@pytest.mark.parametrize("crashes", [0, 1, 3])
def test_send_runs_once_as_soon_as_new_code_arrives(is_pooled: bool, crashes: int) -> None:
    old, new = Release(1, is_pooled=is_pooled), Release(2, is_pooled=is_pooled)

    @simulate(old.app, seed=crashes)
    async def _(node: SingleNode) -> None:
        await node.client().send(new.print, "A3")
        await node.client().send_many(new.print, ["A3", "A4"])
        for crash in range(crashes):
            await asyncio.sleep(crash * 0.01)
            await node.disrupt()
        await asyncio.sleep(70)
        assert set(old.printed) == {"A4"}, "the waiting sends hold no slot"
        [group] = (await read(node, "/perdure/overview"))["failures"]
        assert group["count"] == 2 and "for new code" in group["text"]
        await node.deploy(new.app, "second")
        await asyncio.sleep(3)
        assert new.printed == ["A3", "A3"]


def test_handlers_send_with_an_added_parameter_waits_but_its_call_fails() -> None:
    old, new, desk = Release(1), Release(3), Service("Desk", elsewhere=True)

    @desk.handler
    async def order() -> None:
        new.print.send("A4", 2)
        await new.print("A4", 3)

    @simulate(App(old.shop, desk))
    async def _(node: SingleNode) -> None:
        with pytest.raises(TerminalError):
            await asyncio.wait_for(node.client().call(order), 1)
        await asyncio.sleep(5)
        await node.deploy(new.app, "second")
        await asyncio.sleep(3)
        assert (old.printed, new.printed) == ([], ["A4 x 2"])


def test_send_fails_after_an_hour_despite_a_crash(caplog: pytest.LogCaptureFixture) -> None:
    @simulate(Release(1).app)
    async def _(node: SingleNode) -> None:
        sent = await node.client().using(delay=60).send(Release(2).print, "A3")
        await asyncio.sleep(600)
        await node.disrupt()
        assert await status_after(HOUR - 560, node, sent) == "failing"
        assert await status_after(30, node, sent) == "failed"
        [line] = events(caplog, "invocation.failed")
        assert (line["id"], line["handler"], line["code"]) == (sent.id, "Shop/print", 400)


def test_send_waits_for_a_newer_version_that_is_registered_but_has_no_workers() -> None:
    old, new = Release(1), Release(2)

    @simulate(old.app)
    async def _(node: SingleNode) -> None:
        for release, version in ((new, "second"), (old, "first")):
            await node.deploy(release.app, version)
            await asyncio.sleep(20)
        assert await status_after(70, node, await node.client().send(new.print, "A3")) == "failing"
        await node.deploy(new.app, "second")
        await asyncio.sleep(3)
        assert new.printed == ["A3"]


def test_older_declarations_and_objects_fail_immediately() -> None:
    former, current = Release(2), Release(1)

    @simulate(former.app)
    async def _(node: SingleNode) -> None:
        await node.deploy(current.app, "second")
        await asyncio.sleep(1)
        for target in (former.print, current.print, Release(3).tray("a").check):
            assert await status_after(1, node, await node.client().send(target, "A3")) == "failed"
        unseen = await node.client().send(Release(3).print, "A3", 2)
        assert await status_after(1, node, unseen) == "failing"


@pytest.mark.parametrize("is_pooled", [False, True])
def test_wait_ends_with_a_cancellation_or_a_waiting_caller(
    is_pooled: bool, caplog: pytest.LogCaptureFixture
) -> None:
    @simulate(Release(1, is_pooled=is_pooled).app)
    async def _(node: SingleNode) -> None:
        cancelled, awaited = await node.client().send_many(Release(2).print, ["A3", "A3"])
        with pytest.raises(TerminalError, match=r"A3|A4"):
            await asyncio.wait_for(awaited.result(), 3)
        await asyncio.sleep(20)
        await cancelled.cancel()
        assert await status_after(1, node, cancelled) == "cancelled"
        assert not events(caplog, "invocation.failed")


def test_only_failures_without_a_caller_are_logged_up_to_a_limit(
    caplog: pytest.LogCaptureFixture,
) -> None:
    shop = Service("Shop", elsewhere=True)

    @shop.handler
    async def refuse(number: int) -> None:
        raise TerminalError("closed")

    @shop.handler
    async def forward() -> None:
        await refuse(0)

    @simulate(App(shop))
    async def _(node: SingleNode) -> None:
        await node.client().send_many(refuse, range(13))
        await asyncio.sleep(1)
        await node.client().send(forward)
        await asyncio.sleep(60)
        assert events(caplog, "invocation.failures.omitted") == [
            {"handler": "Shop/refuse", "count": 3}
        ]
        await node.client().send(refuse, 0)
        await asyncio.sleep(1)
        await node.disrupt()
        handlers = [each["handler"] for each in events(caplog, "invocation.failed")]
        assert handlers == ["Shop/refuse"] * 10 + ["Shop/forward", "Shop/refuse"]


def make_club(step_name: str, error: type[Exception]) -> tuple[App, Any]:
    club = Service("Club", elsewhere=True)

    @step(name=step_name)
    async def register() -> None: ...

    @club.handler
    async def join(name: str) -> None:
        await register()
        await asyncio.sleep(120)
        raise error(f"there is no locker for {name}")

    @club.handler
    async def enrol() -> None:
        await asyncio.gather(join("Ada"), join("Grace"), join("Linus"))

    return App(club), enrol


@pytest.mark.parametrize(
    ("step_name", "error", "kind"),
    [
        ("register", KeyError, "KeyError"),
        ("register", PauseForPeople, "error"),
        ("renamed", KeyError, "JournalMismatch"),
    ],
)
def test_failures_form_one_group_on_the_new_version(
    step_name: str, error: type[Exception], kind: str
) -> None:
    app, enrol = make_club("register", ValueError)

    @simulate(app)
    async def _(node: SingleNode) -> None:
        parent = await node.client().send(enrol)
        await asyncio.sleep(1)
        await node.deploy(make_club(step_name, error)[0], "second")
        await asyncio.sleep(130)
        await node.disrupt()
        await asyncio.sleep(55)
        latest = (await read(node, "/services/Club"))["deployment_id"]
        overview = await read(node, "/perdure/overview")
        [group] = overview["failures"]
        assert group["message"].startswith(f"{kind} at test_bad_deploys.py:")
        assert group["by_deployment"] == {latest: 3}
        assert [each["id"] for each in overview["deployments"] if each["failing"]] == [latest]
        for pattern, count in ((group["message"], 3), (group["message"][:-1], 0)):
            listed = await read(node, "/perdure/invocations", error=pattern, deployment=latest)
            assert len(listed["invocations"]) == count
        children = await read(node, f"/perdure/invocations/{parent.id}/children/counts")
        assert [each["count"] for each in children["problems"]] == [3]

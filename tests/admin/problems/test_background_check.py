"""A node's side of the background check, in virtual time.

The workers run the real checker, but without a separate process.
"""

import asyncio
from functools import partial
from random import Random
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace
from tests.simulation.harness.product.single_node import SingleNode

import perdure
from perdure import App, Object, Service, handler, state, step
from perdure.access.caller import Caller
from perdure.access.permissions import Grant, Permission
from perdure.admin.problems.checks import findings, sampling
from perdure.admin.problems.checks.problems import count_findings
from perdure.proto.check_exchange import ABORTED, CheckReply, unchecked
from perdure.sdk.serving.check.checker import Checker
from perdure.sdk.serving.inspection.check_route import CheckRoute
from perdure.web.codec_interface import RequestHead
from perdure.web.exchange import Exchange

ITEM_S = 0.1  # the CPU time that workers report
MONTH_S = 30 * 86_400


@step
async def charge() -> None: ...


@step
async def audit() -> None: ...


def program(broken: str = "") -> App:
    shop = Service("Shop", elsewhere=True)

    @shop.handler
    async def common() -> None:
        await (audit if broken == "common" else charge)()
        await asyncio.sleep(MONTH_S)

    @shop.handler(name="renamed" if broken == "name" else "rare")
    async def rare() -> None:
        await charge()
        await perdure.signal("first", str)
        await (audit if broken == "rare" else charge)()
        await perdure.signal("other" if broken == "signal" else "second", str)

    class Cart(Object, elsewhere=True):
        note = state(0 if broken == "state" else "", name="new" if broken == "field" else "note")

        @handler
        async def write(self) -> None:
            self.note = 1 if broken == "state" else "secret"

    return App(Cart) if broken == "service" else App(shop, Cart)


class Node(SingleNode):
    knows_surveys = True

    def __init__(self) -> None:
        super().__init__(Random(0), 60)
        self.items, self.respond = [], None
        self.configure(background_check=True)

    async def _boot(self) -> None:
        await super()._boot()
        await self.problems()  # starts the admin API, as a server does

    async def signal(self, id: str) -> None:
        await self.client().invocation(program().find("Shop", "rare"), id).signal("first", "go")

    def configure(self, **settings) -> None:
        self._config = replace(self._config, invoker=replace(self._config.invoker, **settings))

    async def check(self, app: App, request) -> CheckReply:
        if request.survey is not None:
            findings = Checker(app, is_isolated=True).review(request.survey)
            return CheckReply(survey_findings=findings if self.knows_surveys else None)
        self.items.append(item := request.items[0])
        if self.respond is not None:
            return self.respond(item)
        return CheckReply(findings=[await Checker(app, is_isolated=True).add(item)], cpu_s=ITEM_S)

    async def send(self, target: str, count: int = 1, query: str = "") -> list[str]:
        post = partial(self.client().request, "POST", f"/{target}/send{query}", b"", {})
        ids = [msgspec.json.decode(await post())["invocationId"] for _ in range(count)]
        await asyncio.sleep(100)
        return ids

    async def release(self, broken: str, seconds: float = 60):
        await self.deploy(program(broken), broken or "first")
        await asyncio.sleep(seconds)

    async def report(self):
        [report] = (await self.admin("GET", "/perdure/checks"))[1]["checks"]
        return report

    async def flagged(self) -> dict[str, int]:
        return {each["target"]: each["count"] for each in (await self.report())["findings"]}

    async def problems(self) -> list[tuple[str, str]]:
        problems = (await self.admin("GET", "/perdure/cluster"))[1]["problems"]
        return [
            (each["severity"], each["what"]) for each in problems if "of program" in each["what"]
        ]

    def play(self, scenario) -> None:
        async def main() -> None:
            await self.start(program())
            try:
                async with asyncio.timeout(3600):
                    await scenario()
            finally:
                await self.stop()

        self.run(main())


@pytest.fixture
def node(monkeypatch) -> Node:
    node = Node()
    monkeypatch.setattr(sampling, "SAMPLE_COUNT", 2)
    monkeypatch.setattr(CheckRoute, "_explain_off", lambda _: "")
    monkeypatch.setattr(
        CheckRoute, "_check", lambda route, request: node.check(route._app, request)
    )
    return node


def test_no_worker_is_asked_without_inherited_work(node: Node) -> None:
    @node.play
    async def _() -> None:
        await node.release("common")
        await node.send("Shop/common")
        await node.disrupt()
        await asyncio.sleep(60)
        assert (await node.report())["state"] == "done" and node.items == []


def test_rare_waiting_place_comes_first_and_the_rest_is_paced(node: Node) -> None:
    @node.play
    async def _() -> None:
        await node.send("Shop/common", 12)
        *_, last = await node.send("Shop/rare", 12)
        await node.signal(last)
        await asyncio.sleep(100)
        await node.release("rare", seconds=10)
        [(severity, what)] = await node.problems()
        assert severity == "warning" and "Shop/rare: 1 invocation" in what and last in what
        assert len(node.items) * ITEM_S < 10 / 10
        report = await node.report()
        assert (report["state"], report["invocations"]) == ("checking", 24)
        await asyncio.sleep(60)
        report = await node.report()
        assert (report["state"], report["checked"], len(node.items)) == ("done", 24, 24)
        statistics = node._node.node.administration.statistics()
        assert count_findings(statistics.checks)["program", "error"] == 1


def test_findings_survive_a_crash_and_end_with_a_rollback(node: Node) -> None:
    @node.play
    async def _() -> None:
        await node.send("Shop/common", 3)
        await node.release("common")
        await node.disrupt()
        await asyncio.sleep(60)
        assert await node.flagged() == {"Shop/common": 3}
        await node.release("")
        assert await node.problems() == []


def test_findings_end_with_their_invocations(node: Node, monkeypatch) -> None:
    monkeypatch.setattr(findings, "TRACKED_MAX", 1)

    @node.play
    async def _() -> None:
        await node.send("Shop/common", 3)
        await node.release("common")
        for count in (3, 2, 1):
            [finding] = (await node.report())["findings"]
            assert finding["count"] == count
            await node.admin("PATCH", f"/invocations/{finding['example']}/kill")
            await asyncio.sleep(30)
        assert await node.problems() == []


def test_findings_move_with_the_leadership(node: Node, monkeypatch) -> None:
    @node.play
    async def _() -> None:
        await node.send("Shop/common", 4)
        await node.release("common")
        gateway, counts = type(node._node.node.components.runtime.gateway), []
        for led in (0, 1):
            monkeypatch.setattr(gateway, "leads", lambda _, partition, led=led: partition == led)
            await asyncio.sleep(60)
            counts += (await node.flagged()).values()
            assert (await node.report())["reason"] == "some partitions haven't reported"
        assert sum(counts) == 4


def test_invocation_that_has_woken_is_reported_only_once(node: Node) -> None:
    @node.play
    async def _() -> None:
        [id] = await node.send("Shop/rare")
        await node.release("name")
        await node.signal(id)
        await asyncio.sleep(30)
        assert await node.flagged() == {"Shop/rare": 1}
        [problem] = (await node.admin("GET", "/perdure/cluster"))[1]["problems"]
        assert "waiting for compatible code" in problem["what"]


def test_wait_on_an_old_worker_is_checked_before_it_suspends(node: Node) -> None:
    @node.play
    async def _() -> None:
        [id] = await node.send("Shop/rare")
        await node.signal(id)
        await asyncio.sleep(1)
        await node._start_worker(program("signal"), "signal")
        await asyncio.sleep(30)
        assert await node.flagged() == {"Shop/rare": 1}


def test_progress_on_old_workers_is_checked_when_they_leave(node: Node) -> None:
    @node.play
    async def _() -> None:
        [id] = await node.send("Shop/rare")
        await node._start_worker(program("rare"), "rare")
        await asyncio.sleep(30)
        assert await node.flagged() == {}
        await node.signal(id)
        await asyncio.sleep(100)
        await node._workers[0].drain()
        await asyncio.sleep(30)
        assert await node.flagged() == {"Shop/rare": 1}


@pytest.mark.parametrize("broken", ["name", "service"])
def test_removed_handler_is_reported(node: Node, broken: str) -> None:
    @node.play
    async def _() -> None:
        await node.send("Shop/rare")
        await node.send("Shop/rare", query="?delay=1d")
        await node.release(broken)
        assert await node.flagged() == {"Shop/rare": 2}


@pytest.mark.parametrize("broken", ["state", "field"])
def test_unreadable_state_is_reported_until_it_is_replaced(node: Node, broken: str) -> None:
    @node.play
    async def _() -> None:
        await node.send("Cart/alice/write")
        await node.release(broken)
        [(_, what)] = await node.problems()
        assert "Cart.note" in what and "alice" not in what and "secret" not in what
        await node.admin("POST", "/services/Cart/state", {"object_key": "alice", "new_state": {}})
        await asyncio.sleep(30)
        assert await node.problems() == []


def test_schedule_is_reported_until_it_is_deleted(node: Node) -> None:
    @node.play
    async def _() -> None:
        await node.admin(
            "PUT", "/perdure/schedules/yearly", {"call": "Shop/rare", "cron": "0 0 1 1 *"}
        )
        await node.release("name")
        assert await node.flagged() == {"Shop/rare": 1}
        await node.admin("DELETE", "/perdure/schedules/yearly")
        await asyncio.sleep(30)
        assert await node.flagged() == {}


def test_handler_that_keeps_hanging_is_skipped(node: Node) -> None:
    node.respond = lambda item: CheckReply(findings=[unchecked(item, ABORTED, "it hung")])

    @node.play
    async def _() -> None:
        await node.send("Shop/common", 5)
        await node.release("common")
        report = await node.report()
        assert (report["checked"], report["invocations"], len(node.items)) == (0, 5, 3)
        assert {severity for severity, _ in await node.problems()} == {"note"}


def test_refused_check_is_repeated_on_a_new_worker(node: Node) -> None:
    node.respond = lambda _: CheckReply(refusal="the database is down")

    @node.play
    async def _() -> None:
        await node.send("Shop/common")
        await node.release("common")
        [(severity, what)] = await node.problems()
        assert severity == "note" and "database is down" in what and len(node.items) == 1
        node.respond = None
        await node.release("common")
        assert await node.flagged() == {"Shop/common": 1}


def test_check_continues_after_its_worker_dies(node: Node) -> None:
    @node.play
    async def _() -> None:
        await node.send("Shop/common", 6)
        await node.release("common", seconds=2)
        node._workers[-1].exit()
        await asyncio.sleep(60)
        assert (await node.report())["reason"] == "waiting for a worker"
        await node.add_worker(program("common"))
        await asyncio.sleep(60)
        assert await node.flagged() == {"Shop/common": 6}


def test_setting_turns_the_check_off(node: Node) -> None:
    node.configure(background_check=False)

    @node.play
    async def _() -> None:
        await node.send("Shop/common")
        await node.release("common")
        assert node.items == []


@pytest.mark.parametrize(("service", "status"), [("*", 200), ("Other", 403)])
def test_supervisor_needs_a_key_for_the_workers_services(node: Node, service, status) -> None:
    @node.play
    async def _() -> None:
        response = asyncio.Future()
        connection = SimpleNamespace(respond=lambda _, code, *__: response.set_result(code))
        target = b"/perdure/connect/check?worker=1//worker-0&trial=1"
        exchange = Exchange(connection, RequestHead(1, b"POST", target, [], False))
        grant = Grant(rights=(Permission.CONNECT,), services=(service,))
        exchange.caller = Caller("process", [grant])
        components = node._node.node.components
        components.programs.get().endpoint.on_exchange(exchange, components.authenticators.ingress)
        assert await response == status

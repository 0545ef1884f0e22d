"""Runs the examples of the how-to guides in docs/python, and checks the documented behaviour."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from datetime import timedelta
from itertools import pairwise
from pathlib import Path

import fastapi
import httpx
import pytest
from tests.sdk.connected_processes import server
from tests.support.guides import Open
from tests.support.guides import open_guide as open_guide
from tests.support.polling import until

import perdure
from perdure import (
    Client,
    Embedded,
    InvocationPaused,
    Object,
    Service,
    TerminalError,
    handler,
    state,
    step,
)
from perdure.sdk.runtime.propagation import propagated
from perdure.testing import Durable

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


class CardDeclined(Exception):
    pass


class Stock(Object, name="GuideStock", elsewhere=True):
    left = state(10)

    @handler
    async def reserve(self) -> int:
        self.left -= 1
        return self.left


shop = Service("GuideShop", elsewhere=True)


@shop.handler
async def buy(item: str, card: str) -> str:
    await perdure.stream("reserving")
    return f"{await Stock(item).reserve()} left"


# --- Retries and timeouts -------------------------------------------------------------------------


def test_steps_retry_with_the_documented_backoff(durable: Durable, open_guide: Open) -> None:
    guide = open_guide("retries.md")
    guide.add_steps("charge")
    checkout, times = guide.add_checkout(), []
    durable.serve(guide.shop)
    durable.stub(guide.charge, lambda *_: times.append((durable.now, time.monotonic())), lost=9)
    assert durable.run(checkout).has_ended
    delays = [0.5, 1, 2, 4, 8, 16, 32, 60, 60]
    for delay, ((start, real_start), (end, real_end)) in zip(delays, pairwise(times), strict=True):
        # The virtual clock also counts the real time that an attempt takes.
        lateness = (end - start).total_seconds() - delay
        assert -0.2 < lateness < 0.2 + real_end - real_start


@pytest.mark.parametrize(
    ("example", "error", "attempts"),
    [
        ("timeout=10", KeyError(), 5),
        ("final=CardDeclined", OSError(), 5),
        ("final=CardDeclined", TimeoutError(), 5),
        ("final=CardDeclined", CardDeclined(), 1),
        ("final=CardDeclined", TerminalError("declined"), 1),
    ],
)
def test_step_fails_after_its_attempts(
    durable: Durable, open_guide: Open, example: str, error: Exception, attempts: int
) -> None:
    guide = open_guide("retries.md")
    guide.run(example, CardDeclined=CardDeclined)
    checkout = guide.add_checkout()
    durable.serve(guide.shop)
    charges = durable.stub(guide.charge, fails=[error] * 6)
    assert durable.run(checkout).result == "step failed"
    assert len(charges.calls) == attempts


@pytest.mark.slow
def test_unlisted_exception_pauses_until_resumed(durable: Durable, open_guide: Open) -> None:
    guide = open_guide("retries.md")
    guide.run("final=CardDeclined", CardDeclined=CardDeclined)
    checkout = guide.add_checkout()
    durable.serve(guide.shop)
    charges = durable.stub(guide.charge, "paid", fails=[KeyError()] * 3)
    with pytest.raises(InvocationPaused) as paused:
        durable.client.call(checkout)
    assert len(charges.calls) == 3
    invocation = durable.client.invocation(checkout, paused.value.id)
    invocation.resume()
    assert invocation.result() == "paid"


def test_terminal_error_reaches_the_caller(durable: Durable, open_guide: Open) -> None:
    guide = open_guide("retries.md")
    guide.run("class SoldOut")
    durable.serve(guide.shop)
    with pytest.raises(guide.SoldOut) as raised:
        durable.client.call(guide.reserve, 4)
    assert (raised.value.code, raised.value.left) == (409, 3)


def test_handler_gives_up_after_its_attempts(durable: Durable, open_guide: Open) -> None:
    guide = open_guide("retries.md")
    guide.run("give_up=True")
    durable.serve(guide.shop)
    refunds = durable.stub(guide.refund, fails=[KeyError()] * 6)
    with pytest.raises(TerminalError, match="KeyError"):
        _ = durable.run(guide.refund, "order-1").result
    assert len(refunds.calls) == 5


# --- Reruns ---------------------------------------------------------------------------------------


class Mailer:
    """A mail server that is down until a test brings it back."""

    def __init__(self) -> None:
        self.is_up = False
        self.attempts = 0

    async def send(self, order_id: str) -> None:
        self.attempts += 1
        if not self.is_up:
            raise ConnectionError("connection refused")


def continue_failed(durable: Durable) -> None:
    assert durable.client.list(status="failed").retry(from_failure=True).done == 1


@pytest.mark.slow
def test_last_attempt_pauses_without_cleanup(durable: Durable, open_guide: Open) -> None:
    guide, mailer = open_guide("reruns.md"), Mailer()
    guide.run("is_last_attempt", mailer=mailer)
    calls = guide.add_steps("refund")

    @guide.shop.handler
    async def invoice() -> str:
        async with perdure.Saga() as saga:
            saga.undo(guide.refund)
            await guide.send_invoice("order-1")
        return "sent"

    durable.serve(guide.shop)
    invocation = durable.client.send(invoice)
    durable.advance(seconds=60)
    assert [each.status for each in durable.client.list()] == ["paused"]
    assert mailer.attempts == 5
    mailer.is_up = True
    invocation.resume()
    assert (invocation.result(), mailer.attempts, calls) == ("sent", 6, [])


def test_continued_fan_out_repeats_only_its_failures(durable: Durable, open_guide: Open) -> None:
    guide, sent, rejected = open_guide("reruns.md"), list[str](), {"ada"}

    @step
    async def send_mail(address: str) -> None:
        if address in rejected:
            raise TerminalError("no such mailbox")
        sent.append(address)

    guide.run("return_exceptions=True", send_mail=send_mail)
    durable.serve(guide.shop)
    invocation = durable.client.send(guide.send_newsletter, ["ada", "bob", "eve"])
    with pytest.raises(TerminalError, match="no such mailbox"):
        invocation.result()
    rejected.clear()
    continue_failed(durable)
    invocation.result()
    assert sorted(sent) == ["ada", "bob", "eve"]


def test_compensated_block_runs_again_under_a_new_id(durable: Durable, open_guide: Open) -> None:
    guide = open_guide("reruns.md")
    calls = guide.add_steps("charge", "refund", "ship")
    guide.run("saga.undo(refund")
    durable.serve(guide.shop)
    durable.stub(guide.ship, fails=[TerminalError("no courier")])
    with pytest.raises(TerminalError, match="no courier"):
        durable.client.call(guide.order, "order-1")
    continue_failed(durable)
    durable.advance(seconds=5)
    assert calls == ["charge", "refund", "charge"]
    assert len({each.id for each in durable.client.list()}) == 2


@pytest.mark.warns("paid")
def test_continued_invocation_keeps_its_id_and_signals(durable: Durable, open_guide: Open) -> None:
    guide = open_guide("reruns.md")
    guide.add_steps("remind")

    @guide.shop.handler
    async def collect() -> list[int]:
        await perdure.signal("due", bool)
        await guide.remind()
        return [await perdure.signal("paid", int) for _ in range(3)]

    @guide.shop.handler
    async def pay(id: str) -> None:
        await perdure.running(id).signal("paid", 2)

    durable.serve(guide.shop)
    durable.stub(guide.remind, fails=[TerminalError("no mail")])
    invocation = durable.client.send(collect)
    invocation.signal("paid", 1)
    invocation.signal("due", True)
    with pytest.raises(TerminalError, match="no mail"):
        invocation.result()
    durable.client.call(pay, invocation.id)
    with pytest.raises(TerminalError, match="has completed"):
        invocation.signal("paid", 0)
    continue_failed(durable)
    invocation.signal("paid", 3)
    assert invocation.result() == [1, 2, 3]


# --- Timers, signals and approvals ----------------------------------------------------------------


def test_timers_fire_on_time(durable: Durable, open_guide: Open) -> None:
    guide = open_guide("signals.md")
    emails = guide.add_steps("send_email")
    guide.run("def follow_up")
    durable.serve(guide.shop)
    durable.start(guide.follow_up, "ada@example.com", durable.now + timedelta(days=14))
    for days, sent in (2.9, 0), (0.2, 1), (10.8, 1), (0.2, 2):
        durable.advance(days=days)
        assert len(emails) == sent


def test_signal_times_out(durable: Durable, open_guide: Open) -> None:
    guide = open_guide("signals.md")
    guide.run("def collect")
    durable.serve(guide.shop)
    run = durable.start(guide.collect)
    durable.advance(days=9.9)
    assert not run.has_ended
    assert run.result == 0


def test_loop_notices_a_signal_in_a_later_round(durable: Durable, open_guide: Open) -> None:
    guide = open_guide("signals.md")
    guide.run("def count_hours")
    durable.serve(guide.shop)
    run = durable.start(guide.count_hours)
    durable.advance(hours=3.5)
    run.signal("halt", True)
    assert run.result == 3


async def test_client_sends_a_signal(open_guide: Open) -> None:
    guide = open_guide("signals.md")
    guide.run("def collect")
    async with Embedded(None, guide.shop) as engine:
        paid, rejected = await engine.send(guide.collect), await engine.send(guide.collect)
        await guide.run('.signal("paid", 990)', client=engine, invocation_id=paid.id)
        assert await paid.result() == 990
        await rejected.reject_signal("paid", "card declined")
        with pytest.raises(TerminalError, match="card declined"):
            await rejected.result()


async def test_client_resolves_an_awakeable(open_guide: Open) -> None:
    guide, asked = open_guide("signals.md"), asyncio.Queue[str]()

    @step
    async def ask_manager(item: str, approval_id: str) -> None:
        asked.put_nowait(approval_id)

    guide.run("def sell", ask_manager=ask_manager)
    async with Embedded(None, guide.shop) as engine:
        sale = await engine.send(guide.sell, "pot")
        await guide.run("client.resolve(", client=engine, approval_id=await asked.get())
        assert await sale.result() == "sold"


def test_promise_is_resolved_once(durable: Durable, open_guide: Open) -> None:
    guide = open_guide("signals.md")
    guide.run("class Review")
    durable.serve(guide.Review)
    review = guide.Review("order-1")
    run = durable.run(review.run)
    assert not run.has_ended
    assert durable.run(review.approve).result is None
    assert run.result is True
    with pytest.raises(TerminalError):
        _ = durable.run(review.approve).result


# --- Cancellation and sagas -----------------------------------------------------------------------


def test_cancelled_handler_cleans_up(durable: Durable, open_guide: Open) -> None:
    guide = open_guide("cancellation.md")
    calls = guide.add_steps("reserve_seat", "release_seat")
    guide.run("def hold_seat")
    durable.serve(guide.shop)
    run = durable.start(guide.hold_seat, "12A")
    run.cancel()
    with pytest.raises(TerminalError) as raised:
        _ = run.result
    assert (raised.value.code, calls) == (409, ["reserve_seat", "release_seat"])


@pytest.mark.warns("compensation cancel_hotel failed", failing=["book_hotel", "cancel_hotel"])
@pytest.mark.parametrize(
    ("failing", "expected"),
    [
        ([], ["book_flight", "book_hotel"]),
        (["book_hotel"], ["book_flight", "cancel_hotel", "cancel_flight"]),
        (["book_hotel", "cancel_hotel"], ["book_flight"]),
    ],
)
def test_saga_compensates_in_reverse(
    durable: Durable, open_guide: Open, failing: list[str], expected: list[str]
) -> None:
    guide = open_guide("cancellation.md")
    calls = guide.add_steps("book_flight", "cancel_flight", "book_hotel", "cancel_hotel")
    guide.run("def book_trip")
    durable.serve(guide.shop)
    for name in failing:
        durable.stub(guide.names[name], fails=[TerminalError("refused")])
    with pytest.raises(TerminalError, match="refused") if failing else nullcontext():
        _ = durable.run(guide.book_trip, "Rome").result
    assert calls == expected


# --- Versioning in-flight code --------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stopped_in", "expected"),
    [
        ("reserve", ["reserve", "check_fraud", "charge", "ship"]),
        ("ship", ["reserve", "charge", "ship"]),
    ],
)
async def test_changed_is_false_only_past_the_change(
    open_guide: Open, tmp_path: Path, stopped_in: str, expected: list[str]
) -> None:
    guide = open_guide("versioning.md")
    calls = guide.add_steps("reserve", "check_fraud", "charge", "ship")
    guide.run("def fulfil")
    old_shop, is_stopped = Service("Shop", elsewhere=True), asyncio.Event()

    @step(name=stopped_in)
    async def stop(order: str) -> None:
        is_stopped.set()
        raise perdure.PauseForPeople("until the deploy")

    @old_shop.handler
    async def fulfil(order: str) -> None:
        for name in ("reserve", "charge", "ship"):
            await (stop if name == stopped_in else guide.names[name])(order)

    async with Embedded(tmp_path, old_shop) as engine:
        order = await engine.send(fulfil, "order-1")
        await is_stopped.wait()
        await until(order.describe, lambda found: found.status == "paused")
    async with Embedded(tmp_path, guide.shop) as engine:
        resumed = engine.invocation(guide.fulfil, order.id)
        await resumed.resume()
        await resumed.result()
    assert calls == expected


# --- Calling handlers and idempotency -------------------------------------------------------------


@pytest.mark.slow
async def test_clients_call_and_deduplicate(open_guide: Open) -> None:
    guide = open_guide("clients.md")
    async with Embedded(None, shop, Stock, ingress="127.0.0.1:0") as engine:
        await guide.run("async with Client", engine.ingress_url, buy=buy)
        assert guide.receipt == "9 left"
        await asyncio.to_thread(guide.run, "with SyncClient", engine.ingress_url)
        assert guide.receipt == "8 left"
        for _ in range(2):
            await guide.run('idempotency_key="order-1"', client=engine)
            await guide.run("client.invocation(", order_id=guide.order.id)
            assert guide.receipt == "7 left"
        assert (await guide.order.status()).stage == "completed"
        for is_new in True, False:
            await guide.run("order.is_new")
            assert guide.order.is_new is is_new


def test_tenants_have_their_own_results(open_guide: Open, durable) -> None:
    guide = open_guide("middleware.md")
    guide.run("propagate(")
    try:
        guide.run("def test_each_tenant")
        durable.serve(guide.shop)
        guide.test_each_tenant_gets_its_own_result(durable)
    finally:
        del propagated[guide.tenant]


# --- FastAPI and embedding ------------------------------------------------------------------------


@asynccontextmanager
async def browse(app: fastapi.FastAPI) -> AsyncIterator[httpx.AsyncClient]:
    transport = httpx.ASGITransport(app)
    async with (
        app.router.lifespan_context(app),
        httpx.AsyncClient(transport=transport, base_url="http://shop") as browser,
    ):
        yield browser


@pytest.mark.long
@pytest.mark.parametrize("example", ["lifespan=perdure.lifespan", "perdure.connected()"])
async def test_web_process_runs_handlers(
    open_guide: Open, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, example: str
) -> None:
    guide = open_guide("embedding.md")
    guide.run(example, create_pool=nullcontext, __file__=str(tmp_path / "web.py"))
    app = guide.names.get("app") or fastapi.FastAPI(lifespan=guide.lifespan)
    # By default, the application would also serve the services of other tests.
    monkeypatch.setattr("perdure.sdk.serving.app.declared", [shop, Stock])
    with server(tmp_path / "data") as node:
        monkeypatch.setenv("PERDURE_INGRESS_URL", node.ingress_url)
        async with browse(app), Client(node.ingress_url) as client:
            assert await client.call(buy, "tea", "4242") == "9 left"


@pytest.mark.slow
async def test_embedded_engine_keeps_its_data(
    open_guide: Open, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    guide = open_guide("embedding.md")
    guide.run("as app.state.engine", shop=shop, Stock=Stock, buy=buy)
    async with browse(guide.app) as browser:
        assert (await browser.post("/orders?item=tea")).json() == "9 left"
    await asyncio.to_thread(guide.run, "Stock) as engine")
    assert guide.receipt == "8 left"


async def test_stream_is_relayed_to_the_browser(open_guide: Open) -> None:
    guide = open_guide("embedding.md")
    async with Embedded(None, shop, Stock) as engine:
        guide.run("def follow", app=fastapi.FastAPI(), client=engine, buy=buy)
        order = await engine.send(buy, "tea", "4242")
        async with browse(guide.app) as browser:
            assert 'data:["reserving"]' in (await browser.get(f"/orders/{order.id}/events")).text


async def test_services_are_mounted(open_guide: Open) -> None:
    guide = open_guide("embedding.md")
    guide.run("app.mount", shop=shop, Stock=Stock)
    async with browse(guide.app) as browser:
        assert (await browser.get("/durable/health")).status_code == 200

"""How long a client retries behind proxies and load balancers, in virtual time."""

import asyncio
from contextlib import ExitStack

import pytest
from tests.sdk.client.scripted_client import HEALTHY, LOST, REFUSED, RESULT, count, every_wait, page
from tests.sdk.client.scripted_client import scripted as scripted

from perdure import TerminalError, Unreachable, Workflow, handler
from perdure.proto.error_source import CUT_OFF_HEADER
from perdure.sdk.client.loop_pools import LoopPools
from perdure.web.buffered_response import WholeResponse
from perdure.web.client_limits import CONNECTIONS_PER_ORIGIN_MAX
from perdure.web.request_stream import StreamFailure

ID = (b"x-restate-id", b"inv_1")
INGRESS = (b"x-restate-error-source", b"ingress")
CUT_OFF = WholeResponse(503, [INGRESS, ID, CUT_OFF_HEADER], b"")


class Count(Workflow):
    @handler
    async def run(self) -> list[int]: ...


@pytest.mark.parametrize("status", [408, 429, 500, 520, 524])
@pytest.mark.parametrize("body", [b"\xff", b"[]", b'{"code": 500, "message": "Gateway error"}'])
def test_proxy_error_leaves_the_outcome_unknown(scripted, status, body):
    client = scripted((0, page(status, body)))
    with pytest.raises(Unreachable, match=f"status {status}"):
        client.sync.call(count)
    assert client.requests == client.requests[:1] * 3


@pytest.mark.parametrize("status", [301, 302, 404])
def test_misrouted_request_is_not_the_handlers_failure(scripted, status):
    client = scripted((0, page(status))).sync
    for request in (
        client.invocation(count, "inv_1").result,
        lambda: client.lookup(Count("a").run),
    ):
        with pytest.raises(Unreachable):
            request()
    with pytest.raises(TerminalError):
        scripted((0, WholeResponse(status, [ID], b""))).sync.call(count)


@pytest.mark.parametrize("status", [404, 501])
def test_signal_is_posted_if_a_proxy_rejects_put(scripted, status):
    client = scripted((0, page(status)))
    with pytest.raises(Unreachable, match=f"status {status}"):
        client.sync.invocation(count, "inv_1").signal("paid")
    assert len(client.requests) == 2  # the POST isn't retried


def test_maintenance_page_is_not_a_success(scripted):
    html = (b"content-type", b"text/html; charset=utf-8")
    run = scripted((0, WholeResponse(200, [html], b"Back soon"))).sync.invocation(count, "inv_1")
    for request in (run.result, run.cancel, lambda: run.signal("paid", 990)):
        with pytest.raises(Unreachable, match="web page"):
            request()
    assert scripted((0, WholeResponse(200, [html, ID], b"[7]"))).sync.call(count) == [7]


@pytest.mark.parametrize(
    "response",
    [
        WholeResponse(429, [INGRESS], b""),
        WholeResponse(504, [ID], b'{"message": "no"}'),
        page(503, b'{"message": "no", "source": "invocation"}'),
        page(500, b'{"message": "no", "restate_code": null}'),
    ],
)
def test_server_error_is_final(scripted, response):
    with pytest.raises(TerminalError):
        scripted((0, response), (0, RESULT)).sync.call(count)


@every_wait
@pytest.mark.parametrize(
    ("failure", "delay"), [(page(504), 1), (page(502), 1), (page(302), 5), (LOST, 1)]
)
def test_wait_survives_any_number_of_read_timeouts(scripted, failure, delay, wait):
    client = scripted(*[(10, failure), (0, REFUSED), *[(delay, failure)] * 3] * 50, (1, RESULT))
    assert wait(client.sync) == [7]
    assert len({*client.requests}) == 1


@every_wait
@pytest.mark.parametrize("failure", [page(504), page(503), page(404), LOST])
@pytest.mark.parametrize(("check_s", "most"), [(0, 11), (1, 46), (60, 60)])
def test_wait_ends_if_the_server_is_down(scripted, failure, wait, check_s, most):
    client = scripted((10, failure), (0, RESULT), checks=[(check_s, failure)])
    with pytest.raises(Unreachable, match="health check"):
        wait(client.sync)
    assert client.seconds <= most


@pytest.mark.parametrize(
    "checks",
    [
        *([(0, page(status))] for status in (302, 401, 403, 404, 429)),
        [(0, WholeResponse(503, [INGRESS], b""))],
        [(0, REFUSED), (0, page(502)), (0, HEALTHY)] * 5,
        [*[(1, page(504))] * 25, (0, HEALTHY)] * 5,
        [(60, page(504)), (60, page(504)), (0, HEALTHY)] * 5,
    ],
)
def test_wait_resumes_once_a_health_check_is_answered(scripted, checks):
    assert scripted(*[(60, page(504))] * 5, (0, RESULT), checks=checks).sync.call(count) == [7]


def test_health_checks_continue_during_a_reported_outage(scripted):
    checks = [*[(0, REFUSED)] * 60, (0, HEALTHY)]
    assert scripted((10, CUT_OFF), (1, LOST), (0, RESULT), checks=checks).sync.call(count) == [7]


@pytest.mark.parametrize("failure", [page(504), REFUSED, LOST])
def test_slow_failures_of_a_send_get_three_attempts(scripted, failure):
    with pytest.raises(Unreachable):
        scripted(*[(3, failure)] * 3, (0, RESULT)).sync.send(count)


@every_wait
@pytest.mark.parametrize("failure", [REFUSED, LOST, StreamFailure("refused", "closed")])
def test_wait_survives_a_balancer_that_keeps_choosing_a_dead_node(scripted, failure, wait):
    misses = [(0.1, failure)] * 11
    client = scripted(*misses, (10, LOST), *misses, (0, RESULT), checks=[*misses, (0, HEALTHY)])
    assert wait(client.sync) == [7]
    assert len({*client.requests}) == 1


@pytest.mark.parametrize("failure", [REFUSED, LOST])
def test_server_that_is_down_is_reported_within_a_second(scripted, failure):
    client = scripted((0.01, failure))
    with pytest.raises(Unreachable):
        client.sync.send(count)
    assert client.seconds < 1


def test_cancellation_reconnects_only_if_it_was_not_sent(scripted):
    client = scripted(*[(0, REFUSED)] * 5, (0, LOST), (0, RESULT))
    with pytest.raises(Unreachable):
        client.sync.invocation(count, "inv_1").cancel()
    assert len(client.requests) == 6


@pytest.mark.parametrize("later", [(10, CUT_OFF), (0, REFUSED), (0, page(503))])
@pytest.mark.parametrize(("verb", "least", "most"), [("call", 89, 100), ("send", 34, 35.1)])
def test_outage_is_retried_until_a_deadline(scripted, later, verb, least, most):
    client = scripted((10, CUT_OFF), later)
    with pytest.raises(Unreachable):
        getattr(client.sync, verb)(count)
    assert least <= client.seconds <= most


def test_each_outage_of_a_long_wait_has_its_own_deadline(scripted):
    assert scripted(*[(3600, CUT_OFF), (10, CUT_OFF)] * 5, (0, RESULT)).sync.call(count) == [7]


@pytest.mark.parametrize("failure", [CUT_OFF, page(524)])
def test_cancellation_that_may_have_arrived_is_not_repeated(scripted, failure):
    with pytest.raises(Unreachable):
        scripted((10, failure), (0, RESULT)).sync.invocation(count, "inv_1").cancel()


def test_rejected_retry_is_not_the_failure_of_the_call(scripted):
    with pytest.raises(Unreachable, match="may have arrived"):
        scripted((60, page(504)), (0, WholeResponse(429, [INGRESS], b""))).sync.call(count)


def test_retried_workflow_call_attaches_to_its_run(scripted):
    conflict = WholeResponse(409, [ID], b"")
    client = scripted((60, page(504)), (0, conflict), (60, page(504)), (0, RESULT))
    assert client.sync.call(Count("a").run) == [7]
    assert client.requests[2:] == [("/restate/invocation/inv_1/attach", None)] * 2
    with pytest.raises(TerminalError):
        scripted((0, REFUSED), (0, conflict), (0, RESULT)).sync.call(Count("a").run)


def test_health_check_does_not_queue_behind_waits():
    async def scenario():
        pools = LoopPools(None)
        assert pools.current(may_queue=False) is pools.current()
        with ExitStack() as waits:
            for _ in range(CONNECTIONS_PER_ORIGIN_MAX):
                waits.enter_context(pools.current())
            assert pools.current(may_queue=False) is not pools.current()
        pools.close()

    asyncio.run(scenario())

"""The fixture, ``Embedded`` and ``perdure up`` give the same results and errors.

Each scenario yields its observations. Intended differences are listed in docs/python/testing.md.
"""

import re
from contextlib import closing
from functools import partial

import pytest
from tests.embed import parity_program
from tests.embed.parity_program import ORDER, SERVICES, TOO_LARGE, Async, Log, Sync
from tests.support.polling import wait_for
from tests.support.server_process import ServerProcess

from perdure import Embedded, SyncClient, TerminalError
from perdure.testing import Durable, Stuck

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_real_processes")]
STYLES = pytest.mark.parametrize("style", [Async, Sync])
JSON = {"content-type": "application/json"}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    flags = (parity_program.__file__, "--json")
    with ServerProcess(tmp_path_factory.mktemp("parity"), verb="up", flags=flags) as node:
        node.start_and_read_line()
        with SyncClient(node.ingress_url, admin_url=node.admin_url) as client:
            wait_for(lambda: observe(client.call, Log("ready").read) == "[]")
            yield client
        node.stop()


@pytest.fixture(scope="module")
def embedded():
    with Embedded(None, *SERVICES) as client:
        yield client


def observe(function, *args) -> str:
    """Describes a result or an error, without the IDs that differ between engines."""
    try:
        text = repr(function(*args))
    except Exception as error:
        text = f"{type(error).__name__} {getattr(error, 'code', None)}: {error}"
    return re.sub(r"inv_\w+", "inv_", text)


def observe_pause(started) -> str:
    wait_for(lambda: started.describe().status == "paused")
    error = observe(lambda: started.describe().error)
    started.kill()
    return error


def calls(call, style):
    """Plain calls, which ``durable.run`` can make as well as a client."""
    yield observe(call, style.echo, ORDER)
    for kind in ("fine", "terminal", "final", "failing", "stalled"):
        yield observe(call, style.perform, kind)
    yield observe(call, style.recover)
    for amount in (2, -1, 3):
        yield observe(call, style.Counter("a").add, amount)
    for workflow in (style.Build, style.Deploy):
        for kind in ("first", "terminal", "third"):
            yield observe(call, workflow("a").run, kind)
    yield observe(call, style.count_down, 3, 0)
    yield observe(call, style.reveal)
    yield observe(call, style.echo, "no order")
    yield observe(call, style.count_down, 1)


def processes(client, style):
    yield observe(client.call, style.isolate)


def handler_retries(client, style):
    yield observe_pause(client.send(style.crash))


def workflows(client, style):
    review = style.Review("a")
    started = client.send(review.run)
    yield observe(client.call, review.run)
    yield observe(client.call, review.decide, "yes")
    yield observe(client.call, review.decide, "no")
    yield observe(started.result)
    yield observe(client.call, review.run)
    yield observe(lambda: client.lookup(review.run).result())
    yield observe(client.lookup, style.Review("unknown").run)
    yield observe(client.call, style.Deploy("b").run, "once")
    yield observe(client.lookup, style.Deploy("b").run)


def keys_and_signals(client, style):
    for key in ("one", "one", "two"):
        yield observe(client.using(idempotency_key=key).call, style.Counter("b").add, 1)
    first, second = (client.send(style.receive, "a") for _ in range(2))
    yield observe(lambda: first.id == second.id)
    first.signal("paid", 5)
    yield observe(second.result)
    third = client.send(style.receive, "a")
    third.reject_signal("paid", "no money")
    yield observe(third.result)
    yield observe(client.using(deadline=0.1).call, style.receive, "late")


def awakeables(client, style):
    for complete, value in ((client.resolve, 7), (client.reject, "no idea")):
        log = Log(f"{style.__name__} {value}")
        started = client.send(style.ask, log.key)
        complete(wait_for(partial(client.call, log.read))[0], value)
        yield observe(started.result)
    yield observe(client.resolve, "nonsense", 1)


def cancellations(client, style):
    for action in ("cancel", "kill"):
        log = Log(f"{style.__name__} {action}")
        started = client.send(style.book, log.key)
        wait_for(partial(client.call, log.read))
        getattr(started, action)()
        yield observe(started.result)
        yield observe(client.call, log.read)


def invalid_requests(client, style):
    name = style.service.service_name
    for path, body in (("echo", b"{"), ("echo", b'{"total": []}'), ("missing", b"")):
        yield observe(client.request, "POST", f"/{name}/{path}", body, JSON)


def size_limits(client, style):
    yield observe(client.call, style.perform, "x" * TOO_LARGE)
    yield observe(client.call, style.perform, "large")


def in_fixture(scenario):
    """Runs a scenario in a fixture of its own, whose patches mustn't affect the other engines."""
    with pytest.MonkeyPatch.context() as patch, closing(Durable(patch)) as durable:
        durable.serve(*SERVICES)
        return [*scenario(durable)]


@STYLES
def test_calls_have_the_same_outcomes(server, embedded, style):
    expected = [*calls(server.call, style)]
    assert expected[:2] == [repr(ORDER), "'fine in attempt 1'"]
    assert [*calls(embedded.call, style)] == expected
    assert in_fixture(lambda durable: calls(durable.client.call, style)) == expected
    runs = in_fixture(lambda durable: calls(lambda *args: durable.run(*args).result, style))
    assert runs == expected


@STYLES
@pytest.mark.parametrize(
    "scenario",
    [
        *(processes, handler_retries, workflows, keys_and_signals, awakeables, cancellations),
        *(invalid_requests, size_limits),
    ],
)
def test_clients_observe_the_same(server, embedded, scenario, style):
    expected = [*scenario(server, style)]
    assert [*scenario(embedded, style)] == expected
    assert in_fixture(lambda durable: scenario(durable.client, style)) == expected


@STYLES
def test_only_the_fixture_accepts_calls_to_private_handlers(server, embedded, style):
    with pytest.raises(TerminalError):
        server.call(style.secret)
    assert observe(embedded.call, style.secret) == observe(server.call, style.secret)
    assert in_fixture(lambda durable: [durable.client.call(style.secret)]) == ["secret"]


def test_only_the_fixture_gives_up_on_a_result_that_never_comes(durable):
    durable.serve(*SERVICES)
    with pytest.raises(Stuck, match="signal paid"):
        durable.client.call(Async.receive, "a")

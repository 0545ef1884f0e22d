"""Cancelling, killing, pausing and resuming invocations of SDK handlers."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.conftest import Deploy
from tests.compatibility.conformance.http_client import CallOptions
from tests.compatibility.conformance.scripted_endpoint import Attempt, manifest, service
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import ServicesClient, unique_name
from tests.support.polling import wait_for


def test_cancelling_caller_cancels_callee(client: ServicesClient) -> None:
    key = unique_name("cancelled")
    caller = client.send("Cancellation/caller", key)
    callee, _ = client.wait_for_entry(f"{key} callee").split()

    assert client.admin.cancel(caller).status == 202

    assert client.ingress.attach(caller).status == 409
    assert client.ingress.attach(callee).status == 409
    assert client.wait_for_entry(f"{key} callee failed") == "409"
    assert client.wait_for_entry(f"{key} caller failed") == "409"


def test_cancelling_from_handler(client: ServicesClient) -> None:
    key = unique_name("cancelled")
    callee = client.send("Cancellation/callee", key)
    client.wait_for_entry(f"{key} callee")

    client.call_json("Calls/cancel", callee)

    assert client.ingress.attach(callee).status == 409
    assert client.wait_for_entry(f"{key} callee failed") == "409"


def test_handler_may_catch_cancellation(client: ServicesClient) -> None:
    key = unique_name("caught")
    invocation = client.send("Cancellation/catch_cancellation", key)
    first = client.wait_for_entry(key)

    client.admin.cancel(invocation)
    wait_for(
        lambda: len(set(client.ledger.entries(key))) > 1,
        what="the handler has created its second awakeable",
    )
    second = (set(client.ledger.entries(key)) - {first}).pop()
    client.ingress.resolve(second, "finished")

    assert client.wait_for_result(invocation) == "409 finished"


def test_killing_caller_kills_callee(client: ServicesClient) -> None:
    key = unique_name("killed")
    caller = client.send("Cancellation/caller", key)
    callee, _ = client.wait_for_entry(f"{key} callee").split()

    assert client.admin.kill(caller).status == 200

    assert client.ingress.attach(caller).status == 409
    assert client.ingress.attach(callee).status == 409
    assert client.ledger.count(f"{key} caller failed") == 0
    assert client.ledger.count(f"{key} callee failed") == 0


@pytest.mark.differs("call-ownership")
def test_killing_caller_spares_shared_callee(server: Server, deploy: Deploy) -> None:
    name = unique_name("Shared")

    async def callee(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        await attempt.wait_for_reset()

    async def caller(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        # Both callees have the same object key, so the kill reaches them in this order.
        for number, handler in enumerate(("shared", "own")):
            call = protocol.call(
                name, handler, id_completion=2 * number + 1, result_completion=2 * number + 2
            )
            call.key, call.idempotency_key = "k", "monday"
            attempt.send(protocol.CALL, call)
        await attempt.wait_for_reset()

    scripts = {"caller": caller, "shared": callee, "own": callee}
    handlers = [{"name": handler, "ty": "SHARED"} for handler in scripts]
    endpoint = deploy(
        manifest([service(name, ty="VIRTUAL_OBJECT", handlers=handlers)]),
        {f"{name}/{handler}": script for handler, script in scripts.items()},
    )
    options = CallOptions(key="k", idempotency_key="monday")
    shared = server.ingress.send(name, "shared", "x", options).invocation_id
    killed = server.ingress.send(name, "caller", "x", options).invocation_id
    own = endpoint.wait_for_attempt(f"/invoke/{name}/own").invocation_id

    server.admin.kill(killed)

    assert server.ingress.attach(own).status == 409
    assert server.admin.kill(shared).status == 200


def test_killing_releases_lock_of_key(client: ServicesClient) -> None:
    key, ledger_key = unique_name("locked"), unique_name("holder")
    holder = client.send("Queue/hold", ledger_key, key)
    client.wait_for_entry(ledger_key)
    inboxed = client.send("Queue/process", "next", key)

    client.admin.kill(holder)

    assert client.ingress.attach(holder).status == 409
    assert client.wait_for_result(inboxed) == 1


@pytest.mark.parametrize("operation", ["cancel", "kill"])
def test_ending_invocation_before_it_starts_removes_it(
    client: ServicesClient, operation: str
) -> None:
    key, ledger_key = unique_name("inboxed"), unique_name("holder")
    holder = client.send("Queue/hold", ledger_key, key)
    awakeable = client.wait_for_entry(ledger_key)
    inboxed = client.send("Queue/process", "never", key)
    scheduled = client.send("Store/add", 1, key, delay="1h")

    for invocation in (inboxed, scheduled):
        assert client.admin.request("PATCH", f"/invocations/{invocation}/{operation}").status == 200
        assert client.ingress.output(invocation).status == 404
        assert client.ingress.attach(invocation).status == 404
    client.ingress.resolve(awakeable, "done")

    assert client.wait_for_result(holder) == "done"
    assert client.call_json("Queue/process", "next", key) == 1
    assert client.call_json("Store/total", key=key) == 0


def test_cancel_kill_and_resume_after_completion_are_rejected(client: ServicesClient) -> None:
    invocation = client.send("Basics/greet", "you")
    client.wait_for_result(invocation)

    assert client.admin.cancel(invocation).status == 409
    assert client.admin.kill(invocation).status == 409
    assert client.admin.resume(invocation).status == 409
    assert client.admin.purge(invocation).status == 200
    wait_for(
        lambda: client.ingress.output(invocation).status == 404, what="the invocation is purged"
    )
    assert client.admin.cancel(invocation).status == 404


def test_resuming_paused_invocation(client: ServicesClient) -> None:
    key = unique_name("paused")
    invocation = client.send("Failing/pause_after_retries", key)
    client.wait_for_entry(key, 2)
    wait_for(lambda: client.admin.pause(invocation).status == 200, what="the invocation is paused")
    assert client.ledger.count(key) == 3

    client.ledger.add(f"{key} fixed")
    assert client.admin.resume(invocation).status == 200

    assert client.wait_for_result(invocation) == 4


def test_cancelling_paused_invocation_resumes_it(client: ServicesClient) -> None:
    key = unique_name("paused")
    invocation = client.send("Failing/pause_after_retries", key)
    client.wait_for_entry(key, 2)
    wait_for(lambda: client.admin.pause(invocation).status == 200, what="the invocation is paused")
    client.ledger.add(f"{key} fixed")

    assert client.admin.cancel(invocation).status == 202

    # The handler waits for nothing, so the cancellation raises no error in it.
    assert client.wait_for_result(invocation) == 4


def test_cancelling_while_invocation_completes(server: Server, deploy: Deploy) -> None:
    name = unique_name("Race")
    deploy(manifest([service(name, "go")]), {f"{name}/go": protocol.returning(b"1")})

    def send_and_cancel(number: int) -> int:
        sent = server.ingress.send(name, "go", "x", CallOptions(idempotency_key=f"{number}"))
        server.admin.cancel(sent.invocation_id)
        return server.ingress.attach(sent.invocation_id).status

    with ThreadPoolExecutor(8) as pool:
        statuses = list(pool.map(send_and_cancel, range(100)))
    assert set(statuses) <= {200, 409}
    wait_for(lambda: _count_unfinished(server, name) == 0, what="all invocations are completed")


def _count_unfinished(server: Server, name: str) -> int:
    rows = server.admin.query(
        "select count(*) as unfinished from sys_invocation "
        f"where target_service_name = '{name}' and status <> 'completed'"
    )
    return int(rows[0]["unfinished"])

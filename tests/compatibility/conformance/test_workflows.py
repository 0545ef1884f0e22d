"""Workflows: a single run per key, promises, attach, output and purge."""

from tests.compatibility.conformance.http_client import CallOptions
from tests.compatibility.conformance.services_client import ServicesClient, unique_name
from tests.support.polling import wait_for


def test_shared_handler_resolves_promise_of_run(client: ServicesClient) -> None:
    key = unique_name("workflow")
    run = client.send("Workflow/run", "order", key)
    wait_for(
        lambda: client.call_json("Workflow/status", key=key) == "waiting", what="the run waits"
    )
    assert client.call_json("Workflow/peek", key=key) is None

    client.call_json("Workflow/approve", "yes", key)

    assert client.wait_for_result(run) == "order yes"
    assert client.call_json("Workflow/status", key=key) == "done"
    assert client.call_json("Workflow/peek", key=key) == "yes"


def test_promise_resolved_before_run(client: ServicesClient) -> None:
    key = unique_name("early")
    client.call_json("Workflow/approve", "early", key)
    assert client.call_json("Workflow/wait", key=key) == "early"

    assert client.call_json("Workflow/run", "order", key) == "order early"
    assert client.call("Workflow/run", "order", key).status == 409


def test_rejected_promise_raises_error(client: ServicesClient) -> None:
    key = unique_name("rejected")
    run = client.send("Workflow/run", "order", key)
    client.call_json("Workflow/reject", "no stock", key)

    assert client.wait_for_result(run) == "order 500 no stock"
    assert client.call("Workflow/wait", key=key).status == 500


def test_promise_keeps_first_result(client: ServicesClient) -> None:
    key = unique_name("once")
    client.call_json("Workflow/approve", "first", key)

    assert client.call("Workflow/approve", "second", key).status == 409
    assert client.call("Workflow/reject", "third", key).status == 409
    assert client.call_json("Workflow/wait", key=key) == "first"


def test_several_handlers_wait_for_one_promise(client: ServicesClient) -> None:
    key = unique_name("several")
    waiting = [client.send("Workflow/wait", key=key) for _ in range(5)]
    run = client.send("Workflow/run", "order", key)
    wait_for(
        lambda: client.call_json("Workflow/status", key=key) == "waiting", what="the run waits"
    )
    client.call_json("Workflow/approve", "all", key)

    assert [client.wait_for_result(invocation) for invocation in waiting] == ["all"] * 5
    assert client.wait_for_result(run) == "order all"


def test_workflow_runs_once_per_key(client: ServicesClient) -> None:
    key = unique_name("single")
    first = client.send("Workflow/run", "one", key)

    again = client.call("Workflow/run", "two", key)
    assert (again.status, again.invocation_id) == (409, first)
    assert again.headers["x-restate-error-source"] == "invocation"
    sent = client.ingress.send(
        client.service_name("Workflow"), "run", "three", CallOptions(key=key)
    )
    assert sent.json() == {"invocationId": first, "status": "PreviouslyAccepted"}

    client.call_json("Workflow/approve", "ok", key)
    assert client.wait_for_result(first) == "one ok"
    assert client.call("Workflow/run", "four", key).status == 409


def test_attach_and_output_of_workflow(client: ServicesClient) -> None:
    key = unique_name("attach")
    path = f"/restate/workflow/{client.service_name('Workflow')}/{key}"
    assert client.ingress.get(f"{path}/output").status == 404
    run = client.send("Workflow/run", "order", key)
    assert client.ingress.get(f"{path}/output").status == 470
    client.call_json("Workflow/approve", "yes", key)

    attached = client.ingress.get(f"{path}/attach")

    assert attached.json() == "order yes"
    assert attached.invocation_id == run
    assert client.ingress.get(f"{path}/output").json() == "order yes"


def test_calling_workflow_from_handler(client: ServicesClient) -> None:
    key = unique_name("called")
    caller = client.send("Calls/call_workflow", {"key": key, "value": "order"})
    wait_for(
        lambda: client.call_json("Workflow/status", key=key) == "waiting", what="the run waits"
    )
    assert client.call_json("Calls/call_workflow", {"key": key, "value": "again"}) == {"code": 409}
    client.call_json("Workflow/approve", "yes", key)

    assert client.wait_for_result(caller) == {"value": "order yes"}


def test_workflow_run_rejects_idempotency_key(client: ServicesClient) -> None:
    assert client.call("Workflow/run", "x", unique_name("key"), idempotency_key="k").status == 400


def test_purged_workflow_can_run_again(client: ServicesClient) -> None:
    key = unique_name("purged")
    client.call_json("Workflow/approve", "first", key)
    run = client.send("Workflow/run", "one", key)
    assert client.wait_for_result(run) == "one first"

    assert client.admin.purge(run).status == 200

    wait_for(lambda: client.ingress.output(run).status == 404, what="the run is purged")
    assert client.call_json("Workflow/status", key=key) is None
    assert client.call_json("Workflow/peek", key=key) is None
    client.call_json("Workflow/approve", "second", key)
    assert client.call_json("Workflow/run", "two", key) == "two second"

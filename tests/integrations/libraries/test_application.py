"""Takes an application through every kind of step, an inspection, a reload and a replay.

It uses Sentry, OpenTelemetry, structlog, SQLAlchemy, requests and NumPy, and each of them must see
its work exactly once.
"""

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from sentry_sdk.envelope import Envelope
from tests.integrations.libraries.receiver import receiving
from tests.support.calls import post_json, request
from tests.support.command_line import run_perdure
from tests.support.planted_text import files_with
from tests.support.polling import until
from tests.system.process.supervised import supervised

SOURCE = Path(__file__).with_name("application.py").read_text()
KINDS = ["async", "thread", "once", "at-most-once", "process", "fork"]
MESSAGES = ["buying", *(f"paying {kind}" for kind in KINDS)]
CARD = "4000123412341234"


@pytest.fixture(scope="module")
def seen(tmp_path_factory):
    """Runs the application until it has shut down, and returns what it left behind."""
    with receiving() as receiver:
        seen = SimpleNamespace(folder=tmp_path_factory.mktemp("shop"), receiver=receiver)
        asyncio.run(exercise(seen))
    return seen


async def exercise(seen):
    settings = {
        "BANK_URL": seen.receiver.url,
        "CARD": CARD,
        "OTEL_EXPORTER_OTLP_ENDPOINT": seen.receiver.url,
        "PERDURE_FAILURE_LOG_LINES": "20",
        "SENTRY_DSN": seen.receiver.url.replace("//", "//key@") + "/1",
    }
    async with supervised(seen.folder, SOURCE, "up", settings) as shop:
        server, worker = shop.server, await shop.wait_for_worker()
        order = await shop.send("buy", "tea")
        await until(lambda: seen.receiver.bodies("/pay/fork"), details=server.log_tail)
        await shop.wait_for_status(order, "suspended")
        seen.inspection = run_command(server, "invocations", "inspect", order)

        (seen.folder / "jobs.py").write_text(SOURCE.replace('"first"', '"second"'))
        run_command(server, "reload")
        await shop.wait_for_worker(other_than=worker)
        path = f"/perdure/invocations/{order}/signals/shipped/resolve"
        await post_json(server.ingress_port, path, True)
        await shop.wait_for_status(order, "completed")
        seen.result = await shop.result(order)

        refund = await shop.send("refund", "tea")
        await shop.wait_for_status(refund, "completed")
        path = f"/perdure/invocations/{refund}/attempts/1"
        (seen.failure,) = (await request(server.admin_port, "GET", path)).json()["attempts"]
        await until(lambda: "the bank is down" in str(read_events(seen.receiver)))
        assert server.terminate() == 0
        seen.log = server.log_path.read_text()


def run_command(server, *words):
    """Runs the command line, which finds the server's local socket in its data directory."""
    local = {"PERDURE_BASE_DIR": str(server.base_dir)}
    return run_perdure(*words, cwd=server.base_dir, environment=local).stdout


def read_events(receiver):
    envelopes = map(Envelope.deserialize, receiver.bodies("/api/1/envelope/"))
    return [event["logentry"]["formatted"] for each in envelopes if (event := each.get_event())]


def test_each_step_pays_once_and_gets_its_own_receipt(seen):
    receipts = [f"/pay/{kind}" for kind in KINDS]
    assert seen.result == [*receipts, "second"]
    assert [path for path, _ in seen.receiver.requests if "/pay/" in path] == receipts
    with closing(sqlite3.connect(seen.folder / "shop.db")) as db:
        assert [kind for (kind,) in db.execute("select kind from payments")] == KINDS


def test_inspection_recovers_the_arguments(seen):
    assert all(f"kind = '{kind}'" in seen.inspection for kind in KINDS), seen.inspection


def test_log_has_each_message_once(seen):
    for message in (*MESSAGES, "failed and won't be retried", "like process=True"):
        assert seen.log.count(message) == 1, (message, seen.log)
    assert "Logging error" not in seen.log


def test_sentry_receives_each_error_once(seen):
    events, expected = read_events(seen.receiver), [*MESSAGES, "the bank is down"]
    assert len(events) == len(expected), events
    assert all(message in str(events) for message in expected), events


def test_each_span_is_exported_once_under_its_step(seen):
    spans = [
        span
        for body in seen.receiver.bodies("/v1/traces")
        for resource in ExportTraceServiceRequest.FromString(body).resource_spans
        for scope in resource.scope_spans
        for span in scope.spans
    ]
    assert sorted(span.name for span in spans if span.name in MESSAGES) == sorted(MESSAGES)
    steps = {span.span_id for span in spans if span.name.startswith("step ")}
    assert all(span.parent_span_id in steps for span in spans if "paying" in span.name)


def test_masked_value_is_stored_nowhere(seen):
    assert seen.failure["logs"].split() == ["refunding", "card=***"]
    assert not files_with(CARD, seen.folder)

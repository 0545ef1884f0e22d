"""A rerun's warnings reach each entry point, and a preview starts nothing."""

import logging

import pytest
from tests.embed.admin_requests import admin

from perdure import Service, TerminalError, step

logins = Service("WarnedLogins", elsewhere=True)
events = list[str]()


@step
async def text_code() -> None:
    events.append("sent")
    raise TerminalError("no signal")


@logins.handler(deadline=300)
async def urgent() -> None:
    await text_code()


@logins.handler
async def relaxed() -> None:
    await text_code()


class _Recorder(logging.Handler):
    def emit(self, record):
        if "ignore:perdure.risky-rerun" in record.getMessage():
            events.append("warned")


@pytest.fixture(autouse=True)
def _serve(durable):
    durable.serve(logins)
    events.clear()
    logging.getLogger("perdure").addHandler(recorder := _Recorder())
    yield
    logging.getLogger("perdure").removeHandler(recorder)


def codes(report):
    return [each["code"] for each in report["warnings"]]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("target", "warnings"), [(urgent, ["warned"]), (relaxed, [])])
@pytest.mark.parametrize("is_client", [False, True])
def test_rerun_logs_its_warnings_first(durable, target, warnings, is_client):
    run = durable.client.send(target) if is_client else durable.start(target)
    run.rerun()
    assert events == ["sent", *warnings, "sent"]


@pytest.mark.filterwarnings("ignore:perdure.risky-rerun")
def test_warning_can_be_silenced(durable):
    durable.start(urgent).rerun()
    assert events == ["sent", "sent"]


def test_missing_invocation_is_still_reported(durable):
    run = durable.client.send(relaxed)
    admin(durable, "PATCH", f"/invocations/{run.id}/purge")
    with pytest.raises(TerminalError, match="there is no invocation"):
        run.rerun()


def test_previews_warn_and_start_nothing(durable):
    id = durable.start(urgent).id
    job = {"verb": "restart-as-new", "ids": [id], "dry_run": True}
    single = admin(durable, "GET", f"/invocations/{id}/restart-as-new/preview")
    forecast = admin(durable, "POST", "/perdure/jobs", job)["retry"]
    retry = durable.client.list(status="failed").retry(from_failure=False, dry_run=True)
    assert codes(single) == codes(forecast) == [each.code for each in retry.warnings]
    durable.advance(seconds=5)
    assert (codes(single), forecast["done"], events) == (["drops_deadline"], 1, ["sent"])


@pytest.mark.parametrize(("target", "expected"), [(urgent, ["drops_deadline"]), (relaxed, [])])
def test_restarts_report_warnings_only_if_there_are_any(durable, target, expected):
    id = durable.start(target).id
    path = "/internal/invocations_batch_operations/restart-as-new"
    single = admin(durable, "PATCH", f"/invocations/{id}/restart-as-new")
    batch = admin(durable, "POST", path, {"invocation_ids": [id]})
    for response in (single, batch):
        assert codes(response) == expected if expected else "warnings" not in response
    job = admin(durable, "POST", "/perdure/jobs", {"verb": "restart-as-new", "ids": [id]})
    durable.advance(seconds=5)
    status = admin(durable, "GET", f"/perdure/jobs/{job['id']}")
    assert (status["done"], codes(status)) == (1, expected)

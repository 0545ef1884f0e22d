"""A client can stop waiting for a result without affecting the invocation."""

import asyncio
from datetime import timedelta

import pytest

from perdure import Embedded, Service, TerminalError, signal
from perdure.testing import Durable

reports = Service("SlowReports")


class SupplierTimeout(TerminalError, TimeoutError):
    pass


@reports.handler
async def build() -> str:
    await asyncio.sleep(10 * 86_400)
    return "built"


@reports.handler
async def review() -> str:
    return await signal("verdict", str)


@reports.handler
async def give_up() -> None:
    raise SupplierTimeout("no response")


def test_fixture_skips_to_the_timeout_or_the_result(durable: Durable):
    began, report = durable.now, durable.client.send(build)
    with pytest.raises(TimeoutError, match=report.id):
        report.result(timeout=timedelta(days=3, hours=1))
    assert (durable.now - began).days == 3
    assert report.result(timeout=timedelta(days=30)) == "built"
    durable.settle()
    assert round((durable.now - began) / timedelta(days=1)) == 10


def test_fixture_times_out_when_nothing_else_is_due(durable: Durable):
    with pytest.raises(TimeoutError):
        durable.client.send(review).result(timeout=3600)


def test_failure_of_the_handler_is_not_mistaken_for_the_timeout(durable: Durable):
    with pytest.raises(SupplierTimeout):
        durable.client.send(give_up).result(timeout=3600)


@pytest.mark.parametrize("timeout", [0, -1, float("nan")])
def test_timeout_must_be_positive(durable: Durable, timeout):
    with pytest.raises(ValueError, match="status"):
        durable.client.invocation(build, "inv_1").result(timeout)


@pytest.mark.slow
def test_embedded_invocation_continues_after_the_timeout():
    with Embedded(None, reports) as client:
        report = client.send(review)
        with pytest.raises(TimeoutError):
            report.result(timeout=0.01)
        report.signal("verdict", "approved")
        assert report.result() == "approved"

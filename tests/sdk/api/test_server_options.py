"""Options that an older server ignores cause a warning, once."""

import asyncio
from typing import Any

import pytest
from tests.sdk.simulated_server import SimulatedServer

from perdure import Pool, Retry, Service, Unique
from perdure.sdk.api.server_options import warn_of_declared_options


def declare(name: str, service_options: Any = None, **options: Any) -> Any:
    async def work(tenant: str | None) -> None:
        await asyncio.sleep(1)

    service = Service(name, elsewhere=True, **(service_options or {}))
    return service.handler(**options)(work)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"labels": {"a": "b"}, "deadline": 5}, "labels, deadline"),
        ({"unique": Unique()}, "unique"),
        ({"pools": Pool("embed", concurrency=1)}, "the limits of a Pool"),
        ({"retry": Retry(total=5)}, "Retry(total=...)"),
        ({"service_options": {"retry": Retry(jitter=0)}}, "Retry(jitter=...)"),
    ],
)
def test_declared_option_causes_one_warning(options, expected, caplog) -> None:
    work = declare("Declaring", **options)
    for seed in 1, 2:
        SimulatedServer(work.run, seed).run()
    (message,) = caplog.messages
    assert f"uses {expected}, which this server ignores" in message


def test_options_of_release_0_5_cause_no_warning(caplog) -> None:
    work = declare("Plain", pools=[Pool("a"), "@b/{input:/tenant}"], retry=Retry(tries=2))
    SimulatedServer(work.run, 1).run()
    assert not caplog.messages


def test_input_template_with_a_codec_causes_a_warning(caplog) -> None:
    warn_of_declared_options(declare("Encoded", pools="@b/{input:/tenant}"), has_codec=True)
    assert "templates with a codec" in caplog.text


def test_warning_names_the_options_of_a_call(caplog) -> None:
    callee = declare("Callee")

    @Service("Caller", elsewhere=True).handler
    async def caller() -> None:
        callee.using(headers={"x-other": "1"}).send("a")
        callee.using(deadline=5, unique="a").send("a")

    SimulatedServer(caller.run, 1).run()
    (message,) = caplog.messages
    assert "Callee/work> uses deadline, unique, which" in message

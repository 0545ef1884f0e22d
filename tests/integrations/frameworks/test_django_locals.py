"""A step sees its handler's language, time zone and other values of asgiref's ``Local``."""

import asyncio
import uuid
from zoneinfo import ZoneInfo

import pytest
from asgiref.local import Local
from django.core.cache import caches
from django.db import connections, models
from django.utils import timezone, translation
from django.utils.crypto import get_random_string

from perdure import Embedded, Retry, Service, current_step, step, sync
from perdure.django.testing import real_processes
from perdure.sdk.steps.django_locale import read_locale
from perdure.testing import Stuck

request = Local()
PARIS = ["lundi", "Europe/Paris", "acme"]
DEFAULTS = ["Monday", "UTC", ""]


def describe() -> list[str]:
    tenant = getattr(request, "tenant", "")
    return [translation.gettext("Monday"), timezone.get_current_timezone_name(), tenant]


async def describe_async() -> list[str]:
    return describe()


def enter_paris() -> None:
    translation.activate("fr")
    timezone.activate("Europe/Paris")
    request.tenant = "acme"


def make_handler(function, is_async, **options):
    if is_async:

        @Service("Mail", elsewhere=True).handler
        async def send(is_french: bool) -> list[str]:
            if is_french:
                enter_paris()
            return await work()

        work = step(function, **options)
    else:

        @sync.Service("Mail", elsewhere=True).handler
        def send(is_french: bool) -> list[str]:
            if is_french:
                enter_paris()
            return work()

        work = sync.step(function, **options)
    return send


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("options", [{}, {"thread": False}, {"timeout": 600}], ids=str)
@pytest.mark.parametrize("function", [describe, describe_async])
def test_step_sees_only_its_own_handlers_values(durable, function, is_async, options):
    send = make_handler(function, is_async, **options)
    assert [durable.run(send, each).result for each in (True, False)] == [PARIS, DEFAULTS]


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [True, False])
def test_process_has_the_language_and_time_zone(is_async):
    send = make_handler(describe, is_async, process=True)
    with real_processes(), Embedded(None, send.service) as engine:
        found = [engine.call(send, each)[:2] for each in (True, False)]
    assert found == [PARIS[:2], DEFAULTS[:2]]


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("function", [describe, describe_async])
def test_values_of_the_thread_that_starts_an_engine_stay_there(function, is_async):
    send = make_handler(function, is_async)
    with translation.override("de"), Embedded(None, send.service) as engine:
        assert [engine.call(send, each) for each in (True, False)] == [PARIS, DEFAULTS]


def test_default_time_zone_is_not_loaded_for_a_process(monkeypatch):
    monkeypatch.setattr(timezone, "get_default_timezone", lambda: ZoneInfo("Not/Installed"))
    assert read_locale() == ("en-us", None)


def test_changes_in_a_step_reach_neither_its_retry_nor_the_handler(durable):
    seen = []

    @step(retry=Retry(tries=2))
    def switch() -> None:
        seen.append(translation.get_language())
        translation.activate("de")
        if current_step().attempt == 1:
            raise OSError

    @Service("Mail", elsewhere=True).handler
    async def send() -> str:
        with translation.override("fr"):
            await switch()
            return translation.get_language()

    assert durable.run(send).result == "fr"
    assert seen == ["fr", "fr"]


def test_parallel_steps_share_no_cache_or_connection(durable):
    handlers, steps = [], []

    @step
    def note() -> None:
        steps.extend([caches["default"], connections["default"]])

    @Service("Mail", elsewhere=True).handler
    async def send() -> None:
        handlers.extend([caches["default"], connections["default"]])
        await asyncio.gather(note(), note())

    durable.run(send)
    assert steps[0] is not steps[2]
    assert not {*map(id, handlers)} & {*map(id, steps)}


@pytest.mark.parametrize(
    "draw",
    [lambda: get_random_string(6), lambda: models.UUIDField(default=uuid.uuid4).get_default()],
)
def test_random_value_from_django_stops_the_handler(durable, draw):
    @Service("Mail", elsewhere=True).handler
    async def send() -> str:
        return str(draw())

    durable.serve(send.service)
    with pytest.raises(Stuck, match="PY0002"):
        _ = durable.run(send).result

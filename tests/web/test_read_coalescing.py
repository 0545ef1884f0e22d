"""Rests between the reads of a busy connection."""

import asyncio
from collections.abc import Collection

import pytest
from tests.web.loopback import MIB, Echo, http_client, origin_at, run, send_request, serving

from perdure.web.connection_pool import ClientLimits
from perdure.web.read_coalescing import READ_REST_STREAMS_MIN, READS_COUNTED, ReadRests


def _read(rests: ReadRests, active: range, streams: range, count: int) -> list[bool]:
    """Returns the decisions after reads, while some of the open streams are active."""
    found = []
    for _ in range(count):
        rests.active.update(active)
        found.append(rests.is_due(streams))
    return found


def test_connection_rests_while_many_streams_are_active() -> None:
    rests, many = ReadRests(), range(READ_REST_STREAMS_MIN)
    assert _read(rests, many, many, READS_COUNTED) == [False] * (READS_COUNTED - 1) + [True]
    assert all(_read(rests, many, many, 3 * READS_COUNTED))
    assert not any(_read(rests, many, many[1:], 10))


def test_streams_that_only_wait_cause_no_rests() -> None:
    rests, waiting = ReadRests(), range(10 * READ_REST_STREAMS_MIN)
    assert not any(_read(rests, waiting[: READ_REST_STREAMS_MIN - 1], waiting, 3 * READS_COUNTED))


def test_streams_that_have_ended_do_not_count() -> None:
    rests, open_now = ReadRests(), range(1_000, 1_000 + READ_REST_STREAMS_MIN)
    assert not any(_read(rests, range(100), open_now, 3 * READS_COUNTED))


def test_busy_connection_rests_and_delivers_all_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    decisions, is_due = list[bool](), ReadRests.is_due

    def observed(rests: ReadRests, streams: Collection[int]) -> bool:
        decisions.append(is_due(rests, streams))
        return decisions[-1]

    monkeypatch.setattr(ReadRests, "is_due", observed)

    async def main() -> None:
        application = Echo(is_deferred=True)
        bounds = ClientLimits(read_rest_ms=1)
        async with serving(application) as (_, port), http_client(limits=bounds) as client:

            async def call() -> None:
                while True not in decisions:
                    listener = send_request(client, origin_at(port), b"text")
                    await listener.done.wait()
                    assert (listener.status, listener.body) == (200, b"text")

            async def respond() -> None:
                while not all(each.done() for each in calls):
                    if application.exchanges:
                        application.respond(application.exchanges.pop())
                    await asyncio.sleep(0)

            calls = [asyncio.create_task(call()) for _ in range(2 * READ_REST_STREAMS_MIN)]
            await asyncio.gather(respond(), *calls)

    run(main)


def test_large_response_is_read_over_many_iterations() -> None:
    async def main() -> None:
        application = Echo()
        application.response_body = bytes(8 * MIB)
        async with serving(application) as (_, port), http_client() as client:
            listener = send_request(client, origin_at(port))
            while not listener.done.is_set():
                before = len(listener.body)
                await asyncio.sleep(0)
                assert len(listener.body) - before < 0.6 * MIB
            assert listener.body == application.response_body

    run(main)

"""The sets that a node lists while another node takes them."""

import asyncio
from typing import Any

import pytest
from tests.node.snapshots.scheduler_harness import SchedulerHarness, play

from perdure.node.snapshots.scheduler import SnapshotScheduler
from perdure.node.snapshots.set_listing import SetListing


def _listing_of(scheduler: SnapshotScheduler) -> SetListing:
    return scheduler._listing


def test_a_set_of_another_node_is_listed_immediately() -> None:
    async def body(harness: SchedulerHarness) -> None:
        follower = await harness.open()
        listing, controller = _listing_of(follower), harness.reopen()
        assert await listing.read() == []
        for _ in range(2):
            taken = await controller.create()
            assert (await listing.read())[0] == taken
        assert follower.sets == []

    play(body)


def test_a_hanging_store_gets_one_request_and_the_known_sets_are_listed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    requests: list[Any] = []

    async def hang(job: Any) -> None:
        requests.append(job)
        await asyncio.Event().wait()

    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        taken = await scheduler.create()
        monkeypatch.setattr(harness.writer.ports.repository, "call", hang)
        for _ in range(3):
            assert await _listing_of(scheduler).read() == [taken]
        assert len(requests) == 1
        await scheduler.aclose()

    play(body)

"""Metrics of snapshots after one was taken."""

import asyncio

import pytest
from tests.admin.metrics.metrics_harness import (
    DEADLINE_SECONDS,
    PARTITION_COUNT,
    ScenarioRunner,
    ask,
)


@pytest.mark.slow
def test_snapshots_are_counted_and_dated(runner: ScenarioRunner) -> None:
    async def scenario() -> None:
        harness = runner.harness
        taken = "perdure_snapshots_sets_taken_total"
        await harness.wait_scrape(lambda scrape: scrape.total(taken) == 1)
        before = await harness.scrape()
        assert before.total("perdure_snapshots_is_sound") == 1
        async with asyncio.timeout(DEADLINE_SECONDS):
            answer = await ask(harness.info.admin_url, "POST", "/perdure/snapshots")
        assert answer.status == 200, answer
        after = await harness.scrape()
        assert after.total(taken) - before.total(taken) == 1
        assert after.total("perdure_snapshots_failures_total") == 0
        assert after.total("perdure_snapshots_is_taking") == 0
        assert after.total("perdure_snapshots_newest_timestamp_seconds") > 1_700_000_000
        assert after.total("perdure_snapshots_stored_bytes") > 0
        archived = list(after.samples("perdure_partition_archived_lsn"))
        assert len(archived) == PARTITION_COUNT
        assert all(lsn > 0 for _, lsn in archived)

    runner.run(scenario())

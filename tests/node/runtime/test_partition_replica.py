"""Tests that a replica reports any failure of its background tasks."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace

import pytest
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.log.log_follower import Follower
from perdure.core.invariant import InvariantViolation
from perdure.node.runtime.partition_replica import PartitionReplica
from perdure.node.upkeep.table_transfer import TableDownload


class _Observer:
    """Records the failures that a replica reports."""

    def __init__(self) -> None:
        self.broken: list[str] = []

    def on_broken(self, partition: int, reason: str) -> None:
        self.broken.append(reason)


def _replica(observer: _Observer) -> PartitionReplica:
    def when_applied(applied: Callable[[], None]) -> None:
        applied()

    def first_lsn(partition: int) -> int:
        return 5

    store = SimpleNamespace(applied_epoch=0, applied_lsn=0)
    processor = SimpleNamespace(
        partition=0,
        halted=None,
        next_lsn=1,
        store=store,
        when_applied=when_applied,
        batch_delay_factor=1,
    )
    ports = SimpleNamespace(
        metadata=None,
        log_server=SimpleNamespace(member=None),
        transport=None,
        storage_thread=None,
        snapshot_source=None,
        table_holders=None,
        first_lsn=first_lsn,
        has_only_tables=lambda *_: False,
        observer=lambda: observer,
    )
    parts = SimpleNamespace(processor=processor, leader=None)
    return PartitionReplica(parts, ports)


@pytest.mark.parametrize("failure", [InvariantViolation("I-13", {}), KeyError("a bug")])
@pytest.mark.parametrize("work", ["follow", "bootstrap"])
def test_replica_reports_background_failure(
    work: str, failure: BaseException, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise failure

    monkeypatch.setattr(Follower, "run", fail)
    monkeypatch.setattr(TableDownload, "run", fail)

    async def main(_: SimLoop) -> None:
        observer = _Observer()
        replica = _replica(observer)
        getattr(replica, work)()
        await asyncio.sleep(1)
        assert len(observer.broken) == 1

    run(1, main)

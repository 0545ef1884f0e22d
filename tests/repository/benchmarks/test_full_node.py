"""The full node's workload: its payloads, and the history that fills the tables."""

import json
from collections import Counter
from contextlib import closing

from bench.volume.documents import STEP_ORDERS, Documents
from bench.volume.history import History
from bench.volume.mix import Mix

from perdure.core.ids import PartitionId, partition_key_of, partition_of
from perdure.engine.commands.apply_version import APPLY_VERSION
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.state_machine import StateMachine
from perdure.engine.tables.invocations import Completed
from perdure.engine.tables.partition_store import PartitionStore
from perdure.storage.lmdb_store import LmdbStore


def test_a_step_returns_a_kilobyte_of_json_with_new_ids():
    documents = Documents(STEP_ORDERS)
    results = [documents.make() for _ in range(1_000)]
    assert all(950 < len(each) < 1_100 for each in results)
    assert len({order["id"] for each in results for order in json.loads(each)}) == 6_000


def test_a_partition_gets_every_service_in_proportion():
    mix = Mix(16_000)
    services = Counter(mix.draw(0, 3, 8).service for _ in range(2_000))
    assert all(350 < services[name] < 650 for name in ("Flow", "Cart"))


def test_calls_complete_in_their_partition_and_expire_after_the_retention(tmp_path):
    with closing(PartitionStore(LmdbStore(tmp_path), 1, 3)) as store:
        StateMachine(store, PartitionId(3), 8).apply(1, 1, 0, RaiseApplyVersion(APPLY_VERSION, ""))
        history = History(store, 3, 8, Mix(16_000), "dp_1", retention_ms=200_000)
        for second in range(1, 101):
            history.add_call(1_000 * second)
        rows = store.invocations.scan(b"", 200)
        assert [type(row) for _, row in rows] == [Completed] * 100
        assert {partition_of(partition_key_of(id), 8) for id, _ in rows} == {3}
        history.expire(270_000)
        assert len(store.invocations.scan(b"", 200)) == 30

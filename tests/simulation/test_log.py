"""The log of one machine under power losses, kills, failing syncs and full disks.

``make sim SEEDS=20000`` runs more seeds; ``SEED=17 make sim`` runs a single one.
"""

from collections import Counter

import msgspec
import pytest
from tests.simulation.harness.log.simulated_log import SimulatedLog
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.cluster.protocol.log_replica import Checkpoint, ReplicaCore
from perdure.core.errors import PerdureError
from perdure.core.invariant import InvariantViolation
from perdure.storage.wal import Wal
from perdure.storage.wal_format import Frame

SEEDS = chosen()


def _run_seed(seed: int) -> Counter[str]:
    with repeatable(seed):
        return SimulatedLog(seed).run(lives=4).happened


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(SEEDS, 20), ids=str)
def test_acknowledged_records_survive_random_faults(seeds: range) -> None:
    for seed in seeds:
        _run_seed(seed)


@pytest.mark.slow
def test_seed_is_reproducible() -> None:
    seed = SEEDS[0]
    assert SimulatedLog(seed).run(lives=3).digest() == SimulatedLog(seed).run(lives=3).digest()
    assert SimulatedLog(seed).run(lives=3).digest() != SimulatedLog(seed + 1).run(lives=3).digest()


@pytest.mark.long
def test_all_faults_occur() -> None:
    happened = Counter[str]()
    for seed in range(1000, 1040):
        happened += _run_seed(seed)
    for what in (
        "stop",
        "kill",
        "power",
        "torn",
        "replayed",
        "rolled",
        "refused",
        "sync failed",
        "inline groups",
        "offloaded groups",
    ):
        assert happened[what] > 0, f"{what} never happened"


# --- The checks can fail: without one of the rules, some early seed loses or changes records. -----


def _skip_last_group(walk: object) -> None:
    """Recovery doesn't rewrite the last group that it read."""


def _forget_checkpoint(replicas: ReplicaCore) -> Frame:
    """Writes a checkpoint without the checksums of records above the known global tail."""
    frame = CHECKPOINT(replicas)
    found = msgspec.msgpack.decode(frame.body[0], type=Checkpoint)
    segments = [msgspec.structs.replace(segment, crcs=[]) for segment in found.segments]
    body = msgspec.msgpack.encode(msgspec.structs.replace(found, segments=segments))
    return msgspec.structs.replace(frame, body=(body,))


def _trust_any_file(walk: object, seqs: list[int]) -> int:
    """Skips dead files even if no later file has a checkpoint."""
    return seqs[-1]


def _sync_sometimes(wal: Wal) -> None:
    """Acknowledges every tenth group before its sync."""
    if wal.statistics().groups % 10:
        SYNC(wal)


CHECKPOINT = ReplicaCore.checkpoint
SYNC = Wal.sync


@pytest.mark.long
@pytest.mark.parametrize(
    ("rule", "mutant"),
    [
        ("perdure.storage.wal_recovery._LogScan.rewrite_last_group", _skip_last_group),
        ("perdure.storage.wal_recovery._LogScan.find_checkpoint", _trust_any_file),
        ("perdure.cluster.protocol.log_replica.ReplicaCore.checkpoint", _forget_checkpoint),
        ("perdure.storage.wal.Wal.sync", _sync_sometimes),
    ],
)
def test_mutation_is_noticed(rule: str, mutant: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rule, mutant)
    for seed in range(400):
        try:
            SimulatedLog(seed).run(lives=4)
        except (AssertionError, PerdureError, InvariantViolation):
            return
    pytest.fail("no seed noticed")

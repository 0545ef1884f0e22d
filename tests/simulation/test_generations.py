"""Rival restores race for a faulty destination, while the old cluster may still write to it.

Other actors run between any two requests of a node. A failed request ends the node's attempt, like
a crash, although its write may still arrive later.
"""

import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import pytest
from tests.simulation.harness.environment.object_store import (
    BucketFaults,
    SimBucket,
    SimObjectStore,
)
from tests.simulation.harness.seeds import chosen, repeatable
from tests.support.snapshot_generations import FIRST, SECOND, THIRD, save_set

from perdure.core.errors import ObjectStoreUnavailable, SnapshotForeign
from perdure.node.snapshots.destination.generations import OwnGeneration, read_generations
from perdure.node.snapshots.destination.takeover import plan_takeover, survey, take_over
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner
from perdure.node.snapshots.formats.snapshot_format import manifest_key
from perdure.node.snapshots.pruning.generation_pruning import prune_erased
from perdure.node.snapshots.restore.restore import find_backup
from perdure.storage.object_store import Contended

_NODES = 3
_FAILURES = ObjectStoreUnavailable, Contended


class _Interleaved(SimObjectStore):
    """Lets waiting actors run before a request."""

    actors: list[Callable[[], None]]
    chance: float

    def _begin(self, lost: float) -> None:
        if self.actors and self._strikes(self.chance):
            self.actors.pop()()
        super()._begin(lost)


def run_seed(seed: int) -> str:
    """Returns who owns the destination in the end."""
    dice, bucket = random.Random(seed), SimBucket()
    reliable = SimObjectStore(bucket, dice)
    store = _Interleaved(bucket, dice, BucketFaults.draw(dice))
    takeover = plan_takeover(save_set(reliable, FIRST, 10), [survey(reliable)])
    started = Counter[SnapshotOwner]()

    def start_node(owner: SnapshotOwner) -> None:
        with suppress(SnapshotForeign):
            while True:
                with suppress(*_FAILURES):
                    take_over(store, takeover, owner, 0)
                    started[owner] += 1
                    return

    def keep_running() -> None:
        with suppress(SnapshotForeign, *_FAILURES):
            save_set(OwnGeneration(store, FIRST), FIRST, 20)

    store.actors = [partial(start_node, owner) for owner in (SECOND, THIRD) * _NODES]
    store.actors += [keep_running] * dice.randrange(2)
    dice.shuffle(store.actors)
    store.chance = dice.choice((0.0, 0.05, 0.3))
    while store.actors:
        store.actors.pop()()
    while bucket.waiting:
        bucket.waiting.pop()()
    assert len(started) <= 1, "two restored clusters run"
    if not started:
        assert find_backup(reliable, None).document.created_ms == 20
        return "old"
    (winner,) = started
    assert [g.fingerprint for g in read_generations(reliable)][:-1] == [winner.fingerprint]
    start_node(winner)
    erase(store, reliable, winner)
    return "restored"


def erase(store: SimObjectStore, reliable: SimObjectStore, owner: SnapshotOwner) -> None:
    """Erases despite interruptions, and checks that a backup exists throughout."""
    own = OwnGeneration(store, owner)
    store.faults = BucketFaults(lost_request=0.05, lost_response=0.2)
    is_done = False
    while not is_done:
        with suppress(*_FAILURES):
            is_done = prune_erased(own, {0: 30})
            if not is_done:
                save_set(own, owner, 30)
        backup = find_backup(reliable, None)
        assert backup.store.get(manifest_key(0, backup.document.created_ms, "a")) is not None
    assert not [key for key in store.bucket.objects if key.startswith(("p/", "sets/"))]


@pytest.mark.slow
def test_one_cluster_owns_the_destination() -> None:
    for seed in chosen():
        with repeatable(seed):
            run_seed(seed)


def test_both_outcomes_occur() -> None:
    assert {run_seed(seed) for seed in range(100)} == {"old", "restored"}

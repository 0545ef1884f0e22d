"""Metadata members under power losses, kills, pauses, cuts, delays, and lost or repeated frames.

``SIM_SEEDS`` and ``SEED`` choose the seeds. The same simulation shows errors of the unmodified
library, and that each rule around it is needed.
"""

import gc
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from tests.simulation.harness import seeds
from tests.simulation.harness.metadata.broken_links import run_with_broken_links
from tests.simulation.harness.metadata.raft_members import run_bare, run_hardened
from tests.simulation.harness.metadata.raft_mutations import MUTATIONS, mutated
from tests.simulation.harness.metadata.simulated_raft import SimulatedRaft, Violation

from perdure.cluster.metadata.raft.message_filter import MessageFilter
from perdure.cluster.metadata.raft.peer_connection import PeerConnection
from perdure.cluster.metadata.raft.raft_log import DurableJournal
from perdure.cluster.metadata.raft.snapshot import DumpSerializer
from perdure.core.invariant import InvariantViolation

# A violation, or a member that noticed the error itself and stopped.
NOTICED = (Exception, InvariantViolation, SystemExit)


@pytest.mark.slow
@pytest.mark.parametrize("batch", seeds.batches(seeds.chosen(8), 20), ids=str)
def test_members_survive_random_faults(batch: range) -> None:
    acknowledged = 0
    for seed in batch:
        try:
            acknowledged += run_hardened(seed)
        except BaseException as failure:
            raise AssertionError(f"SEED={seed}: {failure!r}") from failure
    assert acknowledged > 10 * len(batch)


@pytest.mark.long
def test_majority_commits_while_links_stay_broken() -> None:
    for seed in seeds.chosen(16):
        with seeds.repeatable(seed):
            run_with_broken_links(seed)


def test_seed_is_reproducible() -> None:
    assert run_hardened(3) == run_hardened(3)


PROBES: dict[str, tuple[type, str]] = {
    "a dump was written": (DumpSerializer, "serialize"),
    "a dump was installed": (DumpSerializer, "setTransmissionData"),
    "a dump was not needed": (MessageFilter, "_is_dump_known"),
    "the journal's file was replaced": (DurableJournal, "_rewrite"),
    "a response was of another term": (MessageFilter, "_is_of_another_term"),
    "a candidate was ignored": (MessageFilter, "has_a_leader"),
    "a connection broke": (PeerConnection, "reset"),
    "a member died": (SimulatedRaft, "_die"),
}


@pytest.mark.long
def test_all_rules_are_exercised() -> None:
    seen: set[str] = set()

    def watch(stack: ExitStack, probe: str, owner: type, name: str) -> None:
        method: Callable[..., object] = getattr(owner, name)

        def watched(*arguments: Any, **options: Any) -> object:
            result = method(*arguments, **options)
            if result is not False:  # False: the rule didn't apply, or more chunks follow
                seen.add(probe)
            return result

        stack.enter_context(patch.object(owner, name, watched))

    with ExitStack() as stack:
        for probe, (owner, name) in PROBES.items():
            watch(stack, probe, owner, name)
        for seed in range(12):
            run_hardened(seed)
    assert seen == set(PROBES)


@pytest.mark.long
@pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)
@pytest.mark.parametrize("batch_bytes", [2**16, 600])
def test_unmodified_library_violates_guarantees(batch_bytes: int, tmp_path: Path) -> None:
    broken: list[str] = []
    for seed in range(40):
        try:
            run_bare(seed, tmp_path, batch_bytes=batch_bytes)
        except (Violation, IndexError) as failure:
            broken.append(str(failure))
        if len(broken) >= 2:
            break
    gc.collect()  # the library leaves files open; this test ignores the warnings
    assert len(broken) >= 2


@pytest.mark.long
@pytest.mark.parametrize("name", MUTATIONS)
def test_mutation_is_noticed(name: str) -> None:
    with mutated(MUTATIONS[name]):
        for seed in range(250):
            try:
                run_hardened(seed)
            except NOTICED:
                return
    pytest.fail("no seed noticed")

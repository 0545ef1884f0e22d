"""The hardened Raft member: faults, refused files and peers, and a test for each rule."""

import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.cluster.metadata.three_members import SMALL, ThreeMembers
from tests.simulation.harness.metadata.raft_mutations import MASKED_MUTATIONS, mutated

from perdure.cluster.metadata.raft import member as raft
from perdure.cluster.metadata.raft import snapshot
from perdure.cluster.metadata.raft.member import RaftMember, check_files, load_library
from perdure.cluster.metadata.raft.member_storage import count_start, provision, read_identity
from perdure.cluster.metadata.raft.messages import (
    Append,
    DumpChunk,
    Forward,
    Heartbeat,
    Placed,
    Position,
    RequestVote,
)
from perdure.cluster.metadata.raft.peer_connection import Frame, MemberIdentity
from perdure.cluster.metadata.raft.raft_log import NAME as JOURNAL
from perdure.cluster.metadata.raft.snapshot import NAME as DUMP
from perdure.cluster.metadata.raft.state_machine import (
    Barrier,
    Cas,
    Conflicting,
    Written,
    encode_command,
)
from perdure.cluster.metadata.register_store import Versioned
from perdure.core.errors import DataDirectoryDamaged, DataDirectoryForeign, UnauditedLibrary
from perdure.core.invariant import InvariantViolation


def _deliver(member: RaftMember, peer: int, message: Any) -> None:
    """Handles a message as if it came from a connected peer."""
    member.on_message(peer, message)


# --- A quorum -------------------------------------------------------------------------------------


def test_acknowledged_writes_survive_a_power_loss_of_all_members() -> None:
    quorum = ThreeMembers()
    leader = quorum.leader()
    for version in range(1, 40):
        outcome = quorum.cas(leader, "p/1", version - 1 or None, b"%d" % version)
        assert outcome == Written(version)
    for node in list(quorum.members):
        quorum.kill(node, power=True)
    for node in quorum.storages:
        quorum.boot(node)
    quorum.cas(quorum.leader(), "other", None, b"")
    quorum.run(0.2)
    for member in quorum.members.values():
        assert member.state.registers["p/1"] == Versioned(39, b"39")


def test_followers_forward_writes() -> None:
    quorum = ThreeMembers()
    leader = quorum.leader()
    follower = next(at for at in quorum.members.values() if at is not leader)
    assert quorum.cas(follower, "a", None, b"1") == Written(1)
    assert quorum.cas(follower, "a", None, b"2") == Conflicting(1)


def test_isolated_leader_commits_nothing_and_catches_up() -> None:
    quorum = ThreeMembers()
    leader = quorum.leader()
    node = leader.identity.node
    quorum.isolate(node)
    assert quorum.cas(leader, "a", None, b"old") is None
    quorum.run(4)
    assert not leader.status().is_leader
    other = next(at for at in quorum.members.values() if at.status().is_leader)
    assert quorum.cas(other, "a", None, b"new") == Written(1)
    quorum.cuts.clear()
    quorum.run(3)
    assert leader.state.registers["a"] == Versioned(1, b"new")


def test_lagging_member_gets_a_snapshot() -> None:
    quorum = ThreeMembers()
    leader = quorum.leader()
    behind = next(node for node in quorum.members if node != leader.identity.node)
    quorum.isolate(behind)
    for number in range(60):
        assert quorum.cas(leader, f"k/{number}", None, b"x" * 3_000) == Written(1)
    assert quorum.members[behind].state.registers == {}
    assert leader._journal[0][1] > 20
    quorum.cuts.clear()
    quorum.run(5)
    assert quorum.members[behind].state.encode() == leader.state.encode()
    assert quorum.disks[behind].exists(DUMP)


def test_single_member_is_a_quorum() -> None:
    quorum = ThreeMembers(1)
    assert quorum.cas(quorum.leader(), "a", None, b"1") == Written(1)
    quorum.kill(1, power=True)
    assert quorum.boot(1).state.registers == {}  # the commit index is not stored …
    quorum.leader()
    # … but follows from the next term.
    assert quorum.members[1].state.registers == {"a": Versioned(1, b"1")}


# --- Refused files and peers ----------------------------------------------------------------------


def test_other_library_versions_are_refused(tmp_path: Path) -> None:
    source = Path(load_library().__file__).parent
    folder = tmp_path / "pysyncobj"
    shutil.copytree(source, folder)
    check_files(folder)
    for name in raft.AUDITED:
        path = folder / name
        content = path.read_bytes()
        path.write_bytes(content + b"\n")
        with pytest.raises(UnauditedLibrary, match=name):
            check_files(folder)
        path.unlink()
        with pytest.raises(UnauditedLibrary, match=name):
            check_files(folder)
        path.write_bytes(content)


def test_member_with_a_new_storage_is_refused() -> None:
    quorum = ThreeMembers()
    quorum.leader()
    victim = 3
    quorum.kill(victim)
    for name in (JOURNAL, "member"):
        quorum.disks[victim].remove(name)
    known, quorum.storages = quorum.storages, {**quorum.storages, victim: "f" * 32}
    provision(quorum.disks[victim], quorum.identity(victim), quorum.entropy, SMALL.journal_bytes)
    rejected = quorum.boot(victim)
    quorum.storages = known
    quorum.run(5)
    assert rejected.status().connected == ()
    assert rejected.status().applied_index == 1
    for node in (1, 2):
        assert victim not in quorum.members[node].status().connected


@pytest.mark.parametrize("is_mutated", [False, True])
def test_member_with_a_new_storage_cannot_vote(is_mutated: bool) -> None:
    """Member 2 has forgotten a write that 3 never had: they must not elect a leader."""
    name = "a member that lost its storage is accepted"
    with mutated(MASKED_MUTATIONS[name] if is_mutated else lambda stack: None):
        quorum = ThreeMembers()
        quorum.leader()
        quorum.isolate(3)
        writer = next(at for at in quorum.members.values() if at.identity.node != 3)
        quorum.run(4)
        assert quorum.cas(writer, "a", None, b"acknowledged") == Written(1)
        quorum.kill(1)
        quorum.kill(2)
        for file in quorum.disks[2].list_folder(""):
            quorum.disks[2].remove(file)
        known, quorum.storages = quorum.storages, {**quorum.storages, 2: "f" * 32}
        provision(quorum.disks[2], quorum.identity(2), quorum.entropy, SMALL.journal_bytes)
        quorum.boot(2)
        quorum.storages = known
        quorum.cuts.clear()
        quorum.run(8)
        survivors = [member for member in quorum.members.values() if member.status().is_leader]
        assert bool(survivors) == is_mutated
        for member in survivors:
            assert "a" not in member.state.registers  # the acknowledged write is lost


def test_members_of_another_cluster_are_refused() -> None:
    quorum = ThreeMembers()
    quorum.kill(1)
    quorum.disks[1].remove("member")
    quorum.disks[1].remove(JOURNAL)
    other = MemberIdentity("another cluster", 1, quorum.storages)
    provision(quorum.disks[1], other, quorum.entropy, SMALL.journal_bytes)
    identity, quorum.identity = quorum.identity, lambda node: other
    member = quorum.boot(1)
    quorum.identity = identity
    quorum.run(4)
    assert member.status().connected == ()


def test_storage_is_created_once() -> None:
    quorum = ThreeMembers()
    disk = quorum.disks[1]
    provision(disk, quorum.identity(1), quorum.entropy)
    assert read_identity(disk) == quorum.identity(1)
    with pytest.raises(DataDirectoryForeign):
        provision(disk, MemberIdentity("cluster", 2, quorum.storages), quorum.entropy)
    assert [count_start(disk) for _ in range(3)] == [1, 2, 3]


@pytest.mark.parametrize("name", ["member", "starts"])
def test_damaged_identity_and_start_files_are_refused(name: str) -> None:
    disk = ThreeMembers().disks[1]
    count_start(disk)
    content = disk.read_file(name)
    for position in range(len(content) - 1):
        disk.flip(name, position, 0x04)
        with pytest.raises(DataDirectoryDamaged):
            read_identity(disk) if name == "member" else count_start(disk)
        disk.flip(name, position, 0x04)


def _with_snapshots() -> ThreeMembers:
    quorum = ThreeMembers()
    leader = quorum.leader()
    for number in range(30):
        quorum.cas(leader, f"k/{number}", None, b"value")
    return quorum


def test_damaged_or_missing_log_and_snapshot_are_refused() -> None:
    quorum = _with_snapshots()
    quorum.kill(1)
    disk = quorum.disks[1]
    for name in (JOURNAL, DUMP):
        content = disk.read_file(name)
        disk.flip(name, 600 if name == JOURNAL else 40, 0x10)
        with pytest.raises(DataDirectoryDamaged):
            quorum.boot(1)
        disk.remove(name)
        with pytest.raises(DataDirectoryDamaged):
            quorum.boot(1)
        disk.overwrite(name, content)
    quorum.boot(1)


def test_snapshot_older_than_the_log_is_refused() -> None:
    quorum = ThreeMembers()
    leader = quorum.leader()
    number = 0
    while not quorum.disks[1].exists(DUMP):
        quorum.cas(leader, f"k/{(number := number + 1)}", None, b"value")
    old = quorum.disks[1].read_file(DUMP)
    for _ in range(60):
        quorum.cas(leader, f"k/{(number := number + 1)}", None, b"value")
    quorum.kill(1)
    quorum.disks[1].overwrite(DUMP, old)
    with pytest.raises(DataDirectoryDamaged, match="log starts at"):
        quorum.boot(1)


def test_member_sends_nothing_after_a_failed_sync() -> None:
    quorum = ThreeMembers()
    leader = quorum.leader()
    outcomes = quorum.submit(leader, Cas(1, 1, 0, "a", None, b"1"))
    disk = quorum.disks[leader.identity.node]
    disk.sync_failure_at = 0
    with pytest.raises(OSError, match="sync failure"):
        leader.tick()
    for _ in range(3):
        with pytest.raises(OSError, match="can't be trusted"):
            leader.tick()
    assert outcomes == []
    sent = [
        pair for pair, queue in quorum.queues.items() if pair[0] == leader.identity.node and queue
    ]
    frames = [
        msgspec.msgpack.decode(frame, type=Frame) for pair in sent for frame in quorum.queues[pair]
    ]
    assert not [at for at in frames if isinstance(getattr(at, "message", None), Append)]


# --- Rules of the message filter ------------------------------------------------------------------


def _with_unreplicated_entry() -> tuple[ThreeMembers, RaftMember, int, int]:
    """Returns a leader with an entry that no other member has, its index, and a follower."""
    quorum = ThreeMembers()
    leader = quorum.leader()
    follower = next(node for node in quorum.members if node != leader.identity.node)
    quorum.isolate(leader.identity.node)
    quorum.submit(leader, Cas(1, 1, 0, "a", None, b"1"))
    leader.tick()
    index = leader._journal[-1][1]
    assert leader.commit_index() == index - 1
    return quorum, leader, index, follower


@pytest.mark.parametrize("is_mutated", [False, True])
def test_response_of_another_term_commits_nothing(is_mutated: bool) -> None:
    _, leader, index, follower = _with_unreplicated_entry()
    stale = Position(leader.term() - 1, index + 1, reset=False, success=True)
    with mutated(
        MASKED_MUTATIONS["responses of another term count"] if is_mutated else lambda stack: None
    ):
        _deliver(leader, follower, stale)
        leader.tick()
    assert leader.commit_index() == (index if is_mutated else index - 1)


def test_response_of_the_current_term_commits() -> None:
    _, leader, index, follower = _with_unreplicated_entry()
    _deliver(leader, follower, Position(leader.term(), index + 1, reset=False, success=True))
    leader.tick()
    assert leader.commit_index() == index


@pytest.mark.parametrize("is_mutated", [False, True])
def test_stale_reset_sends_no_snapshot(is_mutated: bool) -> None:
    quorum = _with_snapshots()
    leader = quorum.leader()
    follower = next(node for node in quorum.members if node != leader.identity.node)
    assert leader._journal[0][1] > 2
    quorum.queues.clear()
    with mutated(
        MASKED_MUTATIONS["stale resets are accepted"] if is_mutated else lambda stack: None
    ):
        _deliver(leader, follower, Position(leader.term(), 2, reset=True, success=False))
        quorum.clock.now += 0.06
        leader.tick()
    sent = [
        getattr(msgspec.msgpack.decode(frame, type=Frame), "message", None)
        for frame in quorum.queues[leader.identity.node, follower]
    ]
    assert any(isinstance(message, DumpChunk) for message in sent) == is_mutated


@pytest.mark.parametrize("is_mutated", [False, True])
def test_snapshot_transfer_restarts_with_each_connection(
    is_mutated: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "METADATA_DUMP_CHUNK_BYTES", 10)
    quorum = _with_snapshots()
    leader = quorum.leader()
    follower = next(node for node in quorum.members if node != leader.identity.node)
    serializer, peer = leader._serializer, leader._nodes[follower]
    first = [serializer.getTransmissionData(peer) for _ in range(3)]
    assert [chunk[1] for chunk in first if chunk] == [True, False, False]
    name = "a dump continues on another connection"
    with mutated(MASKED_MUTATIONS[name] if is_mutated else lambda stack: None):
        leader.disconnect(follower)
        for _ in range(60):
            quorum.turn()
    following = serializer.getTransmissionData(peer)
    assert following is not None
    assert following[1] is not is_mutated


def test_snapshot_is_sent_while_the_next_one_is_written() -> None:
    """Without a snapshot to send, the library retries for 50 ms and sends empty messages."""
    quorum = _with_snapshots()
    leader = quorum.leader()
    follower = next(node for node in quorum.members if node != leader.identity.node)
    serializer, peer = leader._serializer, leader._nodes[follower]
    disk = quorum.disks[leader.identity.node]
    before = disk.read_file(DUMP)
    previous, last = leader._journal[-2:]
    serializer.serialize((None, last, previous, None), last[1])
    written = disk.read_file(DUMP)
    assert written != before
    assert serializer.getTransmissionData(peer) == (before, True, False)
    serializer.checkSerializing()
    assert serializer.getTransmissionData(peer) == (written, True, False)


@pytest.mark.parametrize("is_mutated", [False, True])
def test_outcome_counts_only_for_its_own_request(is_mutated: bool) -> None:
    """After a restart, request numbers begin again: a late response may match a new request."""
    quorum = ThreeMembers()
    leader = quorum.leader()
    node = next(node for node in quorum.members if node != leader.identity.node)
    with mutated(
        MASKED_MUTATIONS["outcomes of other requests count"] if is_mutated else lambda stack: None
    ):
        quorum.kill(node)
        member = quorum.boot(node)
        quorum.run(1)
        leader = quorum.leader()
        assert leader is not member
        old = encode_command(Cas(8, 1, 0, "old", None, b""))
        outcomes = quorum.submit(member, Barrier(9, 1))
        # Forwarded with number 1; the response below is for number 1 of the earlier process.
        member.tick()
        quorum.queues.clear()
        leader._core._applyCommand(b"\0" + old, None)
        leader.tick()
        _deliver(member, leader.identity.node, Placed(1, leader._journal[-1][1], leader.term()))
        quorum.run(0.5)
    assert len(outcomes) == 1
    assert (outcomes[0] is not None) == is_mutated


@pytest.mark.parametrize("is_mutated", [False, True])
def test_no_election_while_a_leader_is_active(is_mutated: bool) -> None:
    quorum = ThreeMembers()
    leader = quorum.leader()
    term = leader.term()
    follower = next(at for at in quorum.members.values() if at is not leader)
    other = next(node for node in quorum.members if quorum.members[node] not in (leader, follower))
    quorum.run(0.1)
    campaign = RequestVote(term + 1, 10_000, term + 1)
    name = "elections are possible at any time"
    with mutated(MASKED_MUTATIONS[name] if is_mutated else lambda stack: None):
        _deliver(follower, other, campaign)
    assert follower.term() == (term + 1 if is_mutated else term)
    quorum.isolate(leader.identity.node)
    quorum.clock.now += 0.6
    _deliver(follower, other, RequestVote(term + 2, 10_000, term + 1))
    assert follower.term() == term + 2


def test_applied_entries_are_never_replaced() -> None:
    quorum = ThreeMembers()
    leader = quorum.leader()
    quorum.cas(leader, "a", None, b"1")
    quorum.run(0.2)
    follower = next(at for at in quorum.members.values() if at is not leader)
    applied = follower.applied_index()
    term = follower.entry_term(applied)
    conflicting = Append(leader.term(), applied, 1, 0, [(b"\0", 2, leader.term() + 1)])
    with pytest.raises(InvariantViolation, match=r"deletes applied entries|contradicts"):
        _deliver(follower, leader.identity.node, conflicting)
    assert follower.entry_term(applied) == term


def test_invalid_forwarded_entries_are_dropped() -> None:
    quorum = ThreeMembers()
    leader = quorum.leader()
    follower = next(node for node in quorum.members if node != leader.identity.node)
    before = leader._journal[-1][1]
    for kind in (b"\1", b"\2", b"\3", b""):
        _deliver(leader, follower, Forward(kind + b"(lp0\n.", 5))
    leader.tick()
    assert leader._journal[-1][1] == before


def test_heartbeat_commits_no_unchecked_entries() -> None:
    quorum = ThreeMembers()
    leader = quorum.leader()
    follower = next(at for at in quorum.members.values() if at is not leader)
    commit_index = follower.commit_index()
    follower._journal.add(b"\0", follower._journal[-1][1] + 1, leader.term())
    _deliver(follower, leader.identity.node, Heartbeat(leader.term(), commit_index + 1))
    assert follower.commit_index() == commit_index

"""Moves from one quorum to the next: writes are neither lost nor repeated."""

import asyncio
import random

import msgspec
import pytest
from tests.cluster.metadata.simulated_quorum import OUTSIDER, SimQuorum, run_scenario
from tests.simulation.harness.metadata.register_client import RegisterClient
from tests.simulation.harness.metadata.registers import Operation, find_violation

from perdure.cluster.metadata.raft.client import RaftMetadata
from perdure.cluster.metadata.raft.configuration import (
    QUORUM_KEY,
    Quorum,
    Quorums,
    begin_move,
    decode_quorums,
    finish_move,
    make_restored_quorum,
)
from perdure.cluster.metadata.register_store import Versioned
from perdure.core.errors import MembershipRefused, MetadataConflict, MetadataUnavailable

CLUSTER = "ab" * 8


def make_wanted(*names: str) -> Quorum:
    numbers = range(1, len(names) + 1)
    return Quorum(
        number=0,
        cluster=CLUSTER,
        members={name: f"{name}:1" for name in names},
        storages={number: f"{number:032x}" for number in numbers},
        disks={number: f"{number:032x}" for number in numbers},
    )


# --- The register ---------------------------------------------------------------------------------


def test_begin_and_finish_a_move() -> None:
    known = begin_move(None, make_wanted("n1", "n2", "n4"))
    assert known is not None
    assert known.number == 1
    following = known.following
    assert following is not None
    assert following.number == 2
    assert [following.member_number(name) for name in ("n1", "n4", "n3")] == [1, 3, None]
    assert following.majority == 2
    with pytest.raises(MembershipRefused, match="moving to n1, n2, n4"):
        begin_move(known, make_wanted("n1"))
    assert begin_move(known, make_wanted("n1", "n2", "n4")) is None  # a repeated request
    replaced = msgspec.structs.replace(
        make_wanted("n1", "n2", "n4"), disks={1: "0", 2: "1", 3: "2"}
    )
    with pytest.raises(MembershipRefused, match="moving to n1, n2, n4"):
        begin_move(known, replaced)
    assert finish_move(known, 1) is None
    done = finish_move(known, 2)
    assert done == Quorums(following, None)
    assert finish_move(done, 2) is None
    assert finish_move(None, 2) is None
    moving = begin_move(done, make_wanted("n1"))
    assert moving is not None
    again = moving.following
    assert again is not None
    assert again.number == 3


@pytest.mark.parametrize("count", [0, 2, 4, 7])
def test_invalid_member_counts_are_refused(count: int) -> None:
    names = [f"n{number}" for number in range(count)]
    with pytest.raises(MembershipRefused, match="1, 3 or 5"):
        begin_move(None, make_wanted(*names))


def test_restored_quorum_has_the_highest_number() -> None:
    moving = begin_move(None, make_wanted("n1"))
    assert moving is not None
    restored = make_restored_quorum(make_wanted("n2"), (Quorums(), moving), 5)
    assert restored.number > 500  # room for moves that the restoring node has missed
    assert restored.restored_at_ms == 5
    again = make_restored_quorum(
        make_wanted("n2"), (Quorums(restored), moving), 3
    )  # despite a clock that is behind
    assert again.number > restored.number
    assert again.restored_at_ms > restored.restored_at_ms
    moving = begin_move(Quorums(again), make_wanted("n1", "n2", "n3"))
    assert moving is not None
    following = moving.following
    assert following is not None
    assert following.restored_at_ms == again.restored_at_ms


# --- The quorums ----------------------------------------------------------------------------------


class Moves:
    """Clients that read and write while the members are replaced."""

    def __init__(self, quorum: SimQuorum, seed: int) -> None:
        self.quorum = quorum
        self.dice = random.Random(seed)
        self.history: list[Operation] = []
        self.is_over = False
        self.redirects: list[bytes] = []

    async def client(self, store: RaftMetadata) -> None:
        store.on_redirect = self.redirects.append
        client = RegisterClient(store, self.quorum.clock, self.dice, self.history)
        while not self.is_over:
            await client.step()
            await asyncio.sleep(self.dice.random() * 0.1)

    async def move(self, store: RaftMetadata) -> None:
        """Performs the steps with which nodes move the metadata."""
        found = await store.get(QUORUM_KEY)
        known = decode_quorums(found.value) if found is not None else None
        value = msgspec.msgpack.encode(begin_move(known, make_wanted("n1", "n2", "n3")))
        written = await store.cas(QUORUM_KEY, found.version if found else None, value)
        assert isinstance(written, Versioned)
        number = known.number if known is not None else 1
        with pytest.raises(MetadataConflict):
            await store.stop_quorum(number, QUORUM_KEY, written.version + 1)
        await store.stop_quorum(number, QUORUM_KEY, written.version)
        await store.stop_quorum(number, QUORUM_KEY, written.version)  # as another node may do, too
        base = await store.export(number)
        assert await store.export(number) == base
        await asyncio.sleep(self.dice.random())  # time for clients to meet the stopped quorum
        await self.quorum.follow(base)
        await self._finish(store, number + 1)

    async def _finish(self, store: RaftMetadata, number: int) -> None:
        found = await store.get(QUORUM_KEY)
        assert found is not None
        done = finish_move(decode_quorums(found.value), number)
        assert done is not None
        value = msgspec.msgpack.encode(done)
        assert isinstance(await store.cas(QUORUM_KEY, found.version, value), Versioned)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.long
def test_registers_stay_linearizable_while_the_quorum_is_replaced(seed: int) -> None:
    async def scenario(quorum: SimQuorum) -> None:
        moves = Moves(quorum, seed)
        operator = quorum.client(OUTSIDER)
        async with asyncio.TaskGroup() as group:
            for node in (*quorum.nodes, OUTSIDER):
                group.create_task(moves.client(quorum.client(node)))
            for _ in range(3):
                await asyncio.sleep(1.0)
                await moves.move(operator)
            await asyncio.sleep(1.0)
            moves.is_over = True
        assert find_violation(moves.history) is None
        assert sum(operation.response is not None for operation in moves.history) > 30
        followers = [decode_quorums(register).following for register in moves.redirects]
        assert {at.number for at in followers if at is not None} <= {2, 3, 4}
        assert followers, "no client met the stopped quorum"

    run_scenario(seed, scenario)


@pytest.mark.slow
def test_only_a_stopped_quorum_is_exported() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        store = quorum.client(quorum.nodes[0])
        await store.cas("a", None, b"x")
        with pytest.raises(MetadataUnavailable):
            await store.export(1)
        with pytest.raises(MetadataUnavailable):
            await store.stop_quorum(2, "a", 1)  # the running quorum has number 1
        assert await store.get("a") == Versioned(1, b"x")

    run_scenario(7, scenario)


def test_new_quorum_survives_power_losses() -> None:
    async def scenario(quorum: SimQuorum) -> None:
        store = quorum.client(OUTSIDER)
        await store.cas("a", None, b"x")
        moves = Moves(quorum, 1)
        await moves.move(store)
        await store.cas("a", 1, b"y")
        for node in quorum.nodes:
            await quorum.lose_power(node)
        for node in quorum.nodes:
            await quorum.boot(node)
        assert await store.get("a") == Versioned(2, b"y")

    run_scenario(8, scenario)

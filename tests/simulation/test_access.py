"""Nodes that follow the doors and API keys of their cluster, while one of them is cut off.

It goes on by what it knows, and follows the others soon after it is back. The metadata members,
their clients and the network are those of ``test_metadata.py``.
"""

import asyncio
import random
from collections.abc import Callable

import pytest
from tests.cluster.metadata.simulated_quorum import OUTSIDER, SimQuorum, run_scenario
from tests.simulation.harness import seeds

from perdure.access.authenticator import Authenticator
from perdure.access.keys import digest_of, make_key
from perdure.access.permissions import make_grant
from perdure.access.register import (
    Access,
    ApiKey,
    AuthMode,
    KeyDigest,
    Port,
    add_key,
    remove_key,
    set_auth_mode,
)
from perdure.access.store import AccessStore, create_access
from perdure.cluster.protocol.log_types import NodeId
from perdure.core.errors import CredentialsRefused, MetadataUnavailable
from perdure.core.limits import REGISTER_REFRESH_MS

OLD, NEW = make_key(1), make_key(2)
FOLLOWS_WITHIN_S = REGISTER_REFRESH_MS / 1000


def _key(secret: str) -> ApiKey:
    digest = KeyDigest(sha256=digest_of(secret), start="", made_at_ms=0)
    return ApiKey(digests=(digest,), grant=make_grant("caller"), made_by="anonymous")


class FollowingNode:
    """A node with its ingress door, which follows the register."""

    def __init__(self, quorum: SimQuorum, node: NodeId) -> None:
        self.store = AccessStore(quorum.client(node))
        self.gate = Authenticator(
            Port.INGRESS, AuthMode.AUTO, lambda: self.store.table, quorum.clock, is_local=True
        )

    async def change(self, edit: Callable[[Access], Access]) -> None:
        """Changes the register, again if the metadata has no leader at that moment."""
        while True:
            try:
                await self.store.change(edit)
            except MetadataUnavailable:
                continue
            return

    def serves(self) -> tuple[bool, bool, bool]:
        """Returns whether it lets in the old key, the new one, and callers without a key."""
        return self._accepts(OLD), self._accepts(NEW), not self.gate.is_closed

    def _accepts(self, key: str) -> bool:
        try:
            self.gate.identify_key(key)
        except CredentialsRefused:
            return False
        return True


def _replace_key(access: Access) -> Access:
    """Removes the old key, adds the new one, and closes the ingress. It may be repeated."""
    if "new" in access.keys:
        return access
    access = add_key(remove_key(access, "old"), "new", _key(NEW))
    return set_auth_mode(access, Port.INGRESS, AuthMode.CLOSED)


async def _cut_one_off(quorum: SimQuorum, dice: random.Random) -> None:
    """Changes doors and keys while a node is cut off, and checks when each node knows that."""
    loop = asyncio.get_running_loop()
    await create_access(quorum.client(quorum.nodes[0]))
    nodes = {node: FollowingNode(quorum, node) for node in (*quorum.nodes, OUTSIDER)}
    await nodes[OUTSIDER].change(lambda known: add_key(known, "old", _key(OLD)))
    for each in nodes.values():
        await each.store.load()
    following = [asyncio.create_task(each.store.follow()) for each in nodes.values()]
    number = dice.choice([*nodes])
    away = nodes.pop(number)
    quorum.network.isolate(f"node-{number}:5122")
    if number != OUTSIDER:
        quorum.isolate(number)
    await asyncio.sleep(dice.random() * 20)
    await dice.choice([*nodes.values()]).change(_replace_key)
    await asyncio.sleep(FOLLOWS_WITHIN_S + dice.random() * 20)
    assert [each.serves() for each in nodes.values()] == [(False, True, False)] * len(nodes)
    assert away.serves() == (True, False, True)
    quorum.network.heal()
    back_at = loop.time()
    while away.serves() != (False, True, False):
        assert away.serves() == (True, False, True), "a part of the change is in effect"
        assert loop.time() - back_at < FOLLOWS_WITHIN_S
        await asyncio.sleep(0.05)
    for task in following:
        task.cancel()
    await asyncio.gather(*following, return_exceptions=True)


@pytest.mark.slow
@pytest.mark.parametrize("batch", seeds.batches(seeds.chosen(16), 5), ids=str)
def test_a_node_that_was_cut_off_follows_doors_and_keys(batch: range) -> None:
    for seed in batch:

        async def scenario(quorum: SimQuorum, seed: int = seed) -> None:
            await _cut_one_off(quorum, random.Random(seed))

        with seeds.repeatable(seed):
            run_scenario(seed, scenario)

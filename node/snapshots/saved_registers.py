"""Which registers a set of snapshots has, and what a new cluster gets from them. Pure.

A set has every register but those in ``LEFT_OUT``. So a new one is saved, unless it is listed there
with its reason.
"""

from collections.abc import Awaitable, Callable, Mapping

import msgspec

from perdure.cluster.metadata.raft.configuration import QUORUM_KEY
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol.membership import CLUSTER_KEY, NODES_PREFIX
from perdure.node.access import register, sessions
from perdure.node.registry import registry_store
from perdure.node.registry.model import Registry
from perdure.node.ruleset import register as ruleset
from perdure.node.snapshots.snapshot_format import SnapshotSet

ReadRegisters = Callable[[], Awaitable[dict[str, Versioned]]]

ORIGIN_KEY = "origin"
TAKEOVER_KEY = "takeover"
SPLIT_KEY = "split"
LEFT_OUT = {
    CLUSTER_KEY: "a restored cluster has an identity of its own",
    QUORUM_KEY: "its metadata has members of its own",
    NODES_PREFIX: "it has nodes of its own",
    "p/": "its logs begin after the snapshots",
    ORIGIN_KEY: "it says where this cluster came from",
    TAKEOVER_KEY: "it says which destinations this cluster may take over",
    SPLIT_KEY: "it has no split in progress",
    "access-file/": "each node publishes the digest of its access file",
    "audit/": "its nodes begin new audit logs",
    sessions.KEY: "it has secrets: with a stolen set, no browser can sign in",
    ruleset.KEY: "it has a secret, and the partitions' tables have the rules",
}
"""Registers that a set doesn't have, and why. A ``/`` at the end stands for all below it."""


PORTS_CLOSED = (
    "both ports are closed, because the set is from an earlier release, which didn't save API "
    "keys and rules. On a node's machine, create keys with `perdure auth create`, or open the "
    "ports with `perdure auth open ingress admin`"
)
"""What operators have to know after the restore of a set without ``registers``."""


def registers_to_save(registers: Mapping[str, Versioned]) -> tuple[bytes, dict[str, bytes]]:
    """Returns what a set has of the metadata: the registry, and all other registers."""
    saved = {key: each.value for key, each in registers.items() if _is_saved(key)}
    return saved.pop(registry_store.KEY, msgspec.msgpack.encode(Registry())), saved


def registers_to_restore(document: SnapshotSet) -> dict[str, bytes]:
    """Returns the registers that a new cluster gets from a set.

    A set of an earlier release doesn't say which ports were closed. So both are closed.
    """
    saved = document.registers
    if saved is None:
        closed = register.Access(ingress=register.AuthMode.CLOSED, admin=register.AuthMode.CLOSED)
        saved = {register.KEY: msgspec.msgpack.encode(closed)}
    kept = {key: value for key, value in saved.items() if _is_saved(key)}
    return {**kept, registry_store.KEY: document.registry}


def _is_saved(key: str) -> bool:
    return not any(key == each or (each[-1] == "/" and key.startswith(each)) for each in LEFT_OUT)

"""Selects the metadata registers to save and restore with a snapshot set.

Registers are saved by default, so a newly added one can't be forgotten. The ``LEFT_OUT`` constant
lists the exceptions, with a reason for each.
"""

from collections.abc import Awaitable, Callable, Mapping

import msgspec

from perdure.access import last_used, register, sessions
from perdure.cluster.metadata.raft.configuration import QUORUM_KEY
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol.membership import CLUSTER_KEY, NODES_PREFIX
from perdure.node.registry import registry_store
from perdure.node.registry.model import Registry
from perdure.node.ruleset import register as ruleset
from perdure.node.snapshots.formats.snapshot_format import SavedRegisters, SnapshotSet

ReadRegisters = Callable[[], Awaitable[dict[str, Versioned]]]

ORIGIN_KEY = "origin"
TAKEOVER_KEY = "takeover"
SPLIT_KEY = "split"
WRITER_KEY = "backup-writer"
ROLLOUTS_KEY = "rollouts"
_INSTALLATION_KEY = "installation"
LEFT_OUT = {
    CLUSTER_KEY: "a restored cluster has an identity of its own",
    QUORUM_KEY: "its metadata has members of its own",
    NODES_PREFIX: "it has nodes of its own",
    "p/": "its logs begin after the snapshots",
    ORIGIN_KEY: "it says where this cluster came from",
    TAKEOVER_KEY: "it says which destinations this cluster may take over",
    SPLIT_KEY: "it has no split in progress",
    WRITER_KEY: "it begins a backup of its own",
    ROLLOUTS_KEY: "it holds only statistics, which are written after the last backup",
    "access-file/": "each node publishes the digest of its access file",
    "audit/": "its nodes begin new audit logs",
    sessions.KEY: "it has secrets: with a stolen set, no browser can sign in",
    ruleset.KEY: "it has the key to sources' passwords, and the tables have the rules",
}
"""The registers that are excluded from sets, and why. A trailing ``/`` matches a prefix."""


PORTS_CLOSED = (
    "both ports require authentication, because the release that wrote this set didn't save API "
    "keys and rules. On a node's machine, create keys with `perdure auth create`, or open the "
    "ports with `perdure auth open ingress admin`"
)
"""The warning shown after restoring a snapshot set that is too old to include access settings."""


def registers_to_save(registers: Mapping[str, Versioned]) -> SavedRegisters:
    """Selects the metadata registers to save in a snapshot set.

    Returns ``(registry, others)``. The first item is the encoded deployment registry. The second
    maps the key of every other selected register to its value.
    """
    saved = {key: each.value for key, each in registers.items() if _is_saved(key)}
    return saved.pop(registry_store.KEY, msgspec.msgpack.encode(Registry())), saved


def is_worth_saving(current: SavedRegisters, saved: SavedRegisters) -> bool:
    """Returns whether the registers differ in more than when API keys were last used."""
    (registry, others), (saved_registry, saved_others) = current, saved
    keys = (key for key in (*others, *saved_others) if not key.startswith(last_used.PREFIX))
    return registry != saved_registry or any(others.get(k) != saved_others.get(k) for k in keys)


def count_changes(registers: Mapping[str, Versioned]) -> int:
    """Returns how often the registers that are worth saving have been written."""
    return sum(each.version for key, each in registers.items() if is_change(key))


def is_change(key: str) -> bool:
    """Returns whether writing a register makes a backup out of date."""
    return _is_saved(key) and not key.startswith(last_used.PREFIX)


def registers_to_restore(document: SnapshotSet) -> dict[str, bytes]:
    """Returns the metadata registers that a restored cluster inherits from a snapshot set.

    Sets from earlier releases don't include access settings. After such a set is restored, both the
    ingress port and the admin port require authentication.
    """
    saved = document.registers
    if saved is None:
        closed = register.Access(ingress=register.AuthMode.CLOSED, admin=register.AuthMode.CLOSED)
        saved = {register.KEY: msgspec.msgpack.encode(closed)}
    kept = {key: value for key, value in saved.items() if _is_saved(key)}
    return {**kept, **installation_register(document), registry_store.KEY: document.registry}


def installation_of(document: SnapshotSet) -> str:
    """Returns the fingerprint of the cluster that first held a set's data."""
    saved = (document.registers or {}).get(_INSTALLATION_KEY)
    return document.fingerprint if saved is None else msgspec.msgpack.decode(saved, type=str)


def installation_register(document: SnapshotSet) -> dict[str, bytes]:
    """Returns the register that passes a set's installation on to sets with a new fingerprint."""
    return {_INSTALLATION_KEY: msgspec.msgpack.encode(installation_of(document))}


def _is_saved(key: str) -> bool:
    return not any(key == each or (each[-1] == "/" and key.startswith(each)) for each in LEFT_OUT)

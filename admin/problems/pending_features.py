"""Features that are unavailable until all nodes are upgraded, or the upgrade is finalized.

Each feature requires a certain *apply version*, which is the version of the state machine that
applies log records. The cluster can't use a version until every node supports it.
"""

from collections.abc import Callable, Iterator, Sequence

import msgspec

from perdure.admin.problems.problem_types import Problem, Severity, list_names
from perdure.cluster.protocol.membership import NodeMeta
from perdure.core.errors import MembershipRefused
from perdure.engine.commands.apply_version import APPLY_VERSION, VERSIONS, version_of_release

FEATURES: dict[int, tuple[str, ...]] = {
    14: (
        "pauses for old idempotency keys",
        "the refusal of late answers",
        "overlap policies for reruns",
        "`perdure rollback`",
        "new pools for waiting calls",
        "backups without Kafka and database passwords",
    )
}
"""The user-facing names of the features that wait for this release's apply version."""


class HeldBack(msgspec.Struct, frozen=True):
    """A state machine version whose features can't be used until a rolling upgrade is complete."""

    version: int
    # The names of the nodes that don't support the version.
    nodes: tuple[str, ...]
    # True if the version is also waiting for an operator to finalize the upgrade.
    is_held: bool = False


def features_after(version: int) -> list[str]:
    """Returns the names of the features introduced after apply version ``version``."""
    return [name for later, names in FEATURES.items() if later > version for name in names]


def find_held(held_version: int, nodes: Sequence[NodeMeta]) -> tuple[HeldBack, ...]:
    """Describes an upgrade that is on hold until an operator runs ``perdure cluster finalize``.

    Until then, the cluster stays on the apply version ``held_version``. The result has a single
    entry, for the next version, which names the nodes that still need an upgrade. They are
    identified by their release number, because even upgraded nodes advertise ``held_version``
    during the hold.
    """
    return (HeldBack(held_version + 1, _not_upgraded(nodes), is_held=True),)


def check_finalizable(nodes: Sequence[tuple[NodeMeta, bool]]) -> None:
    """Checks that every member of the cluster is running and has been upgraded.

    ``nodes`` is a sequence of ``(node, is_up)`` pairs.

    Raises:
        MembershipRefused: A member runs an older release, or is down and may be rolling back.
    """
    if older := _not_upgraded([node for node, _ in nodes]):
        raise MembershipRefused(
            f"the upgrade can't be finalized until all nodes run release "
            f"{VERSIONS[APPLY_VERSION]}: upgrade {list_names(older)}"
        )
    if down := [node.name for node, is_up in nodes if not is_up and not node.is_removed]:
        raise MembershipRefused(
            f"the upgrade can't be finalized while a node is down: start or remove "
            f"{list_names(down)}"
        )


def _not_upgraded(nodes: Sequence[NodeMeta]) -> tuple[str, ...]:
    members = (node for node in nodes if not node.is_removed)
    older = (node for node in members if version_of_release(node.software) < APPLY_VERSION)
    return tuple(sorted(node.name for node in older))


def find_held_back(
    present: int, older_nodes: Callable[[int], Sequence[str]]
) -> tuple[HeldBack, ...]:
    """Returns the apply versions that the cluster can't use because some nodes are too old.

    ``present`` is the version in use. ``older_nodes`` returns the names of the nodes that don't
    support a given version.
    """
    later = ((version, tuple(older_nodes(version))) for version in VERSIONS if version > present)
    return tuple(HeldBack(version, nodes) for version, nodes in later if nodes)


def held_back_problems(
    held_back: Sequence[HeldBack], starting: frozenset[str]
) -> Iterator[Problem]:
    """Yields notes that list the unavailable features and the nodes that still need an upgrade.

    A node that has just been upgraded may not have advertised its new version yet. To avoid a false
    report, ``starting`` names the live nodes that already run this release. A version that is
    waiting only for these nodes is skipped.
    """
    for hold in held_back:
        if hold.is_held:
            yield _held_upgrade(hold)
            continue
        if starting.issuperset(hold.nodes):
            continue
        release = VERSIONS[hold.version]
        features = FEATURES.get(hold.version) or (f"the new features of release {release}",)
        yield Problem(
            Severity.NOTE,
            f"{list_names(features)} can't be used until all nodes run release {release} or later. "
            f"Not upgraded yet: {list_names(hold.nodes)}",
            f"upgrade {list_names(hold.nodes)}; a node that is down must be started at least once",
        )


def _held_upgrade(hold: HeldBack) -> Problem:
    first = f"upgrade {list_names(hold.nodes)}, then " if hold.nodes else ""
    return Problem(
        Severity.NOTE,
        f"the upgrade to release {VERSIONS[APPLY_VERSION]} is held, so you can still roll back. "
        f"Unavailable until it is finalized: {', '.join(features_after(hold.version - 1))}",
        f"to keep this release, {first}run `perdure cluster finalize`",
    )

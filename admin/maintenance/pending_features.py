"""Features that wait until all nodes know them, during an upgrade. Pure."""

from collections.abc import Callable, Iterator, Sequence

import msgspec

from perdure.admin.maintenance.problem_types import Problem, Severity, list_names
from perdure.engine.commands.apply_version import VERSIONS

FEATURES = {
    2: ("signals sent before an invocation starts", "table verification"),
    3: ("scopes and limits", "schedules", "streams", "hooks and webhooks"),
    4: ("shared pools, rate limits and priorities", "debouncing and batching", "subscriptions"),
    5: ("workers that connect to the server",),
    6: (
        "stored owners and progress of long steps",
        "sticky handlers",
        "labels and deadlines",
        "unique keys",
        "pool holds",
        "erasure",
        "incremental snapshots",
        "reruns",
        "continue_as_new",
    ),
    7: (
        "reruns of unfinished invocations",
        "reusable workflow keys",
        "calls to a named host",
        "rate-limited retries",
    ),
}
"""What began with each apply version, as users know it."""


class HeldBack(msgspec.Struct, frozen=True):
    """An apply version that no partition has yet, and the names of the nodes without it."""

    version: int
    nodes: tuple[str, ...]


def find_held_back(
    present: int, older_nodes: Callable[[int], Sequence[str]]
) -> tuple[HeldBack, ...]:
    """Returns the versions after ``present`` that some nodes don't know."""
    later = ((version, tuple(older_nodes(version))) for version in VERSIONS if version > present)
    return tuple(HeldBack(version, nodes) for version, nodes in later if nodes)


def held_back_problems(
    held_back: Sequence[HeldBack], starting: frozenset[str]
) -> Iterator[Problem]:
    """Names the features, and the nodes to upgrade.

    ``starting``: nodes of this release that are up. They only have to report what they know, which
    takes a moment.
    """
    for hold in held_back:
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

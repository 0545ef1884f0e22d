"""Detects broken links between nodes that are running."""

from collections.abc import Iterator

from perdure.admin.problems.cluster_status import ClusterStatus, NodeStatus
from perdure.admin.problems.problem_types import Problem, Severity


def link_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Yields a problem for each running node that this one can't reach directly.

    Both ends describe a link in the same words, so that it is listed only once.
    """
    if (own := status.own) is None:
        return
    voter_links = {member.name: member.broken_links for member in status.findings.metadata.members}
    for other in status.nodes:
        if other.node in status.broken_links:
            yield _of_link(status, own, other)
        elif other.value.name in voter_links.get(own.value.name, ()):
            yield _of_metadata_link(own, other)


def _of_metadata_link(own: NodeStatus, other: NodeStatus) -> Problem:
    first, second = sorted((own.value.name, other.value.name))
    return Problem(
        Severity.WARNING,
        f"the link between the metadata voters {first} and {second} is broken",
        "both are running: check their logs, and that each can reach the other's metadata port "
        "(5124 by default)",
    )


def _of_link(status: ClusterStatus, own: NodeStatus, other: NodeStatus) -> Problem:
    first, second = sorted((own.value, other.value), key=lambda value: value.name)
    link = f"the link between {first.name} and {second.name} is broken"
    advice = (
        "both nodes are running: check routes and firewalls between "
        f"{first.addresses.fabric} and {second.addresses.fabric}, in both directions"
    )
    if other.node in status.relayed:
        return Problem(Severity.WARNING, f"{link}: other nodes relay its traffic", advice)
    return Problem(
        Severity.CRITICAL,
        f"{link}, and its traffic isn't relayed: calls that need both nodes wait",
        advice,
    )

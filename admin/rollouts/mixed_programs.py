"""Finds the programs that a deploy has updated on only some of the nodes.

Each node prefers its own workers, so the code that a call runs then depends on its partition.
Remote workers may differ, because every node chooses the newest of them.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

import msgspec

from perdure.admin.rollouts.reports import NodeCalls
from perdure.admin.rollouts.versions import Version


class MixedProgram(msgspec.Struct, frozen=True):
    """A program, and the names of the nodes that run each of its versions, oldest version first."""

    program: str
    nodes: dict[str, list[str]]


def find_mixed_programs(
    versions: Iterable[Version], reports: Sequence[NodeCalls]
) -> tuple[MixedProgram, ...]:
    """Returns the programs whose versions differ between the nodes' own workers."""
    programs = defaultdict[str, dict[str, list[str]]](dict)
    for version in versions:
        ids = {each.id for each in version.deployments}
        if names := sorted(each.name for each in reports if not ids.isdisjoint(each.own)):
            programs[version.program][version.name] = names
    return tuple(
        MixedProgram(program, nodes)
        for program, nodes in sorted(programs.items())
        if len({*map(tuple, nodes.values())}) > 1
    )

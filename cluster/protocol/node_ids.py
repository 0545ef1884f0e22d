"""Resolves the node ids that operators type.

Ids are assigned in the order of joining, so the node named ``n3`` often isn't node 3. An id that
could be read as another node's name is refused, because a wrong guess drains or removes a healthy
node. Callers try exact names first, so that a name from the cluster's status is never refused.
"""

import re
from collections.abc import Mapping

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import Nodes
from perdure.core.errors import BadRequest

_ID = re.compile(r"(?P<prefix>N?)(?P<number>[0-9]+)(?P<generation>:[0-9]+)?")
_PROCESS_SUFFIX = re.compile(r"-p[0-9]+$")


def find_by_id(nodes: Nodes, text: str, removed: Mapping[NodeId, str]) -> NodeId | None:
    """Returns the node with an id such as ``3``, ``N3`` or ``N3:1``, or None if there is none.

    The last form is never ambiguous, because names can't contain a colon. Its generation is
    ignored, since a node may restart during a command. ``removed`` has the names of any former
    members that ``nodes`` omits: repeating a removal must not select another node.

    Raises:
        BadRequest: The id resembles the name of another node or host.
    """
    if (parts := _ID.fullmatch(text)) is None:
        return None
    node = next((each for each in nodes if str(each) == parts["number"]), None)
    if node is None or parts["generation"]:
        return node
    value = nodes[node]
    names = {each.name for each in nodes.values()} | set(removed.values())
    names |= {each.host_name for each in nodes.values()} - {value.host_name}
    # `N3` resembles only `n3` and `3`, but a bare number also abbreviates `node-3`.
    stem = "[Nn]?" if parts["prefix"] else "(.*[^0-9])?"
    similar = sorted(
        name
        for name in names - {value.name}
        if re.fullmatch(f"{stem}0*{node}", name) and not _is_further_process(name, nodes)
    )
    if similar:
        raise BadRequest(
            f"{text!r} is ambiguous: it is the id of {value.name}, but resembles the name of "
            f"{' and '.join(similar)}. Use the node's name, or the full id "
            f"N{node}:{value.generation} for {value.name}"
        )
    return node


def _is_further_process(name: str, nodes: Nodes) -> bool:
    """Returns whether the number in a name counts a machine's processes, as in ``oak-p2``."""
    first = _PROCESS_SUFFIX.sub("", name)
    return first != name and any(each.name == first for each in nodes.values())

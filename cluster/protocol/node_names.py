"""Node names for logs and messages.

The protocols identify nodes by number, but operators know them by name. A process belongs to only
one cluster, so it sets the names once, like its log format, instead of passing them through every
layer. No decision may depend on them.
"""

from collections.abc import Iterable, Mapping

_names: dict[int, str] = {}


def set_node_names(names: Mapping[int, str]) -> None:
    """Replaces the names that this process uses."""
    _names.clear()
    _names.update(names)


def name_of(node: int) -> str:
    """Returns a node's name, or its number if this process doesn't know the node yet."""
    return _names.get(node, str(node))


def names_of(nodes: Iterable[int]) -> str:
    """Returns the nodes' names, separated by commas."""
    return ", ".join(map(name_of, nodes))

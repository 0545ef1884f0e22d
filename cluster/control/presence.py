"""Verifies that nodes are really down before an operator declares them permanently lost.

The failure detector isn't enough for this. A node that rejects our connections looks dead, although
it is running and has probably continued without us.
"""

import asyncio
from collections.abc import Sequence

import msgspec

from perdure.cluster.control.membership import identify
from perdure.cluster.protocol.fencing import CompareRemovals, Removals
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import Nodes
from perdure.cluster.protocol.message_codec import GUEST
from perdure.cluster.transport.interface import Transport
from perdure.core.errors import MembershipRefused, PerdureError, ResponseLost, Unreachable

_TIMEOUT_S = 3.0


class AbsentNode(msgspec.Struct, frozen=True):
    """A node that an operator believes to be lost."""

    node: NodeId
    name: str
    address: str


def absent_nodes(nodes: Nodes) -> tuple[AbsentNode, ...]:
    return tuple(AbsentNode(n, each.name, each.addresses.fabric) for n, each in nodes.items())


async def check_silent(transport: Transport, nodes: Sequence[AbsentNode]) -> None:
    """Raises ``MembershipRefused`` if any of the given nodes responds.

    A process that has started at a node's address with an empty disk doesn't count as that node.
    """
    probes = (_probe(transport, each.node, each.address) for each in nodes)
    for each, response in zip(nodes, await asyncio.gather(*probes), strict=True):
        if response:
            raise MembershipRefused(
                f"node {each.name!r} is not dead: it {response} at {each.address}. Run `perdure "
                "cluster status` there. If that side works, repair the network and change nothing "
                "here. Otherwise, stop the node first"
            )


async def _probe(transport: Transport, node: NodeId, address: str) -> str:
    """Contacts ``node`` at ``address``, and describes any sign of life for an error message.

    Returns a phrase such as "responds" or "is starting", or an empty string if the address is
    unreachable or another node responds there.
    """
    try:
        found = (await identify(transport, address)).node
    except Unreachable:
        return ""
    except ResponseLost:
        return "is connected"
    except PerdureError as refusal:
        return f"refuses this connection ({refusal.message})"
    if found == GUEST:  # a process that is still starting
        try:
            question = CompareRemovals(Removals("", GUEST, "", {}))
            found = (await transport.request_at(address, question, _TIMEOUT_S)).node
        except PerdureError:
            return "is starting"
    return "responds" if found == node else ""

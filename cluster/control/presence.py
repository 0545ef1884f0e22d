"""Checks that nodes are silent before an operator gives them up.

The failure detector isn't enough for this: a node that rejects our connections looks dead, although
it is running and has probably continued without us.
"""

import asyncio

from perdure.cluster.control.membership import Identify
from perdure.cluster.protocol.fencing import CompareRemovals, Removals
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import Nodes
from perdure.cluster.protocol.message_codec import GUEST
from perdure.cluster.transport.interface import Transport
from perdure.core.errors import MembershipRefused, PerdureError, Unreachable

_TIMEOUT_S = 3.0


async def check_silent(transport: Transport, nodes: Nodes) -> None:
    """Checks that none of these nodes responds. An empty disk at a node's address doesn't count.

    Raises:
        MembershipRefused: one of them does.
    """
    asked = sorted(nodes.items())
    probes = (_probe(transport, node, value.addresses.fabric) for node, value in asked)
    for (_, value), response in zip(asked, await asyncio.gather(*probes), strict=True):
        if response:
            raise MembershipRefused(
                f"node {value.name!r} is not dead: it {response} at {value.addresses.fabric}. Run "
                "`perdure cluster status` there. If that side works, repair the network and change "
                "nothing here. Otherwise, stop the node first"
            )


async def _probe(transport: Transport, node: NodeId, address: str) -> str:
    """Returns how the node responds, or an empty string."""
    try:
        found = (await transport.request_at(address, Identify(), _TIMEOUT_S)).node
    except Unreachable:
        return ""
    except PerdureError as refusal:
        return f"refuses this connection ({refusal.message})"
    if found == GUEST:  # a process that is still starting
        try:
            question = CompareRemovals(Removals("", GUEST, "", {}))
            found = (await transport.request_at(address, question, _TIMEOUT_S)).node
        except PerdureError:
            return "is starting"
    return "responds" if found == node else ""

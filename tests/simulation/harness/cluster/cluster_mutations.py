"""Mutations that each break a rule of a cluster. The simulation must notice every one."""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

import msgspec
from tests.simulation.harness.cluster.cluster_faults import DARK, STALE

from perdure.cluster.log.group_commit import WalWriter, _Staged
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.segment_recovery import Recoverer
from perdure.cluster.protocol.log_messages import TailState
from perdure.cluster.protocol.log_replica import Segment
from perdure.cluster.protocol.log_types import NodeId, SegmentKey
from perdure.cluster.protocol.quorum_math import QuorumRule
from perdure.cluster.protocol.segment_recovery import Recovered
from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import Command, Invoke
from perdure.engine.state_machine import StateMachine
from perdure.node.partition.leader_fence import Fence
from perdure.node.routing.routed_gateway import RoutedGateway
from perdure.node.runtime.partition_replica import PartitionReplica
from perdure.web.client_connection import ClientConnection
from perdure.web.delivery_deadline import DeliveryDeadline
from perdure.web.relay import Relay


@dataclass(frozen=True)
class Mutation:
    """Methods and their replacements. A seed in ``seeds`` must notice it, with faults of these
    ``kinds``. ``relayed_share``: as for ``Setting``."""

    name: str
    patches: tuple[tuple[type, str, Any], ...]
    seeds: range = range(12)
    kinds: tuple[str, ...] = DARK
    relayed_share: float = 0.0


_propose = RoutedGateway.propose


def _write_unsynced(self: WalWriter, group: list[_Staged]) -> float:
    self._wal.append([item.frame for item in group])
    return 0.0


async def _skip_reading(self: PartitionReplica, takeover: object) -> None:
    self._stop_following()


async def _trust_own_tail(self: Recoverer, *_: object) -> Recovered:
    state = self._server.state(self._params.key)
    return Recovered(state.local_tail if state is not None else 0)


def _change_id(
    self: RoutedGateway,
    command: Command,
    partition_key: int,
    on_applied: Callable[[Outcome], None],
    on_lost: Callable[[PerdureError], None],
    *,
    is_awaited: bool = False,
) -> None:
    if isinstance(command, Invoke):
        fresh = command.id[:-4] + next(self._tickets).to_bytes(4, "big")
        command = msgspec.structs.replace(command, id=InvocationId(fresh))
    _propose(self, command, partition_key, on_applied, on_lost, is_awaited=is_awaited)


def _keep_leading(self: PartitionReplica, epoch: int, reason: str) -> None:
    self._log = None
    self._opened = None
    self.follow()


def _apply_again(self: StateMachine, *_: object) -> bool:
    return True


def _read_to_the_end(self: LogServer, key: SegmentKey) -> TailState | None:
    state = self.state(key)
    if state is None:
        return None
    return TailState(state.local_tail, state.tail_at_seal is not None, state.closed_tail)


def _readable_to_the_end(self: LogServer, segment: Segment) -> int:
    return segment.local_tail


def _always_fresh(self: Fence) -> bool:
    return True


def _never_paused(self: ClientConnection, since: float) -> bool:
    return False


def _ran_always(self: Relay) -> bool:
    return False


def _never_reset(self: DeliveryDeadline) -> None:
    """Never resets a connection because data isn't acknowledged."""


def _seal_short(self: QuorumRule, nodes: Collection[NodeId]) -> bool:
    return len(nodes) >= max(1, len(self.nodeset) - self.replication)


MUTATIONS = (
    Mutation("an ack without a sync", ((WalWriter, "_write", _write_unsynced),)),
    Mutation(
        "a leader that doesn't read the tail", ((PartitionReplica, "_catch_up", _skip_reading),)
    ),
    Mutation(
        "a tail from one replica, unsealed", ((Recoverer, "run", _trust_own_tail),), range(10, 40)
    ),
    Mutation("a repeated request gets another id", ((RoutedGateway, "propose", _change_id),)),
    Mutation("a leader doesn't step down", ((PartitionReplica, "step_down", _keep_leading),)),
    Mutation("outbox messages are applied twice", ((StateMachine, "_is_next", _apply_again),)),
    Mutation(
        "followers read what isn't committed",
        ((LogServer, "tail", _read_to_the_end), (LogServer, "_readable", _readable_to_the_end)),
    ),
    Mutation("seal by n - R", ((QuorumRule, "is_seal_quorum", _seal_short),), range(10, 40)),
    Mutation(
        "a paused leader doesn't confirm its leadership",
        ((Fence, "is_fresh", _always_fresh),),
        range(180, 400),  # only about one seed in a hundred notices
        STALE,
    ),
    Mutation(
        "data from before a pause is still sent",
        ((ClientConnection, "_was_paused", _never_paused),),
        range(10, 40),
        STALE,
    ),
    Mutation(
        "data delayed by the network still arrives",
        ((DeliveryDeadline, "on_sent", _never_reset),),
        range(10, 40),
        STALE,
    ),
    Mutation(
        "a node passes on what came before its pause",
        ((Relay, "_was_paused", _ran_always),),
        range(40, 60),
        STALE,
        relayed_share=0.7,
    ),
)

"""Mutations that each remove a rule around the Raft library. The simulation must notice every
one."""

from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from tests.simulation.harness.environment.disk import SimDisk, SimFile

from perdure.cluster.metadata.raft import member, state_machine
from perdure.cluster.metadata.raft.member import RaftMember
from perdure.cluster.metadata.raft.message_filter import LibraryTransport, MessageFilter
from perdure.cluster.metadata.raft.peer_connection import PeerConnection
from perdure.cluster.metadata.raft.raft_log import DurableJournal
from perdure.cluster.metadata.raft.snapshot import DumpSerializer
from perdure.cluster.metadata.raft.state_machine import Applied, RegisterMap

Mutation = Callable[[ExitStack], None]


def _replace(owner: Any, name: str, substitute: Any) -> Mutation:
    return lambda stack: stack.enter_context(patch.object(owner, name, substitute))


def _never(*arguments: object) -> bool:
    return False


def _always(*arguments: object) -> bool:
    return True


def _nothing(*arguments: object) -> None:
    return None


def _unclamped(self: MessageFilter, message: Any) -> Any:
    return message


def _send_without_barrier(self: LibraryTransport, node: Any, message: dict[str, Any]) -> bool:
    assert self.filter is not None
    self._connections[node.id].send(self.filter.outgoing(message))
    return True


_tick = RaftMember.tick


def _tick_without_barrier(self: RaftMember) -> None:
    self._barrier = lambda: None
    _tick(self)
    del self._barrier


def _on_data_with_gaps(self: PeerConnection, now: float, frame: Any) -> None:
    self._last_frame_at = now
    if not self.is_connected:
        self._connect()
    self._listener.on_message(self._peer, frame.message)


def _replace_without_sync(self: SimDisk, name: str, content: bytes) -> None:
    with (
        patch.object(SimDisk, "sync_inode", _nothing),
        patch.object(SimDisk, "sync_folder", _nothing),
    ):
        _disk_replace(self, name, content)


_disk_replace = SimDisk.replace
_stage = DurableJournal._stage


def _stage_and_write(self: DurableJournal, change: Any) -> None:
    _stage(self, change)
    self.barrier()


_submit = RaftMember.submit


def _submit_without_name(self: RaftMember, command: Any, finished: Any) -> None:
    def done(result: Any, error: int) -> None:
        good = error == 0 and isinstance(result, Applied)
        self._finished.append((finished, result if good else None))

    self._core._applyCommand(b"\0" + state_machine.encode_command(command), done)


class _Forgetful(dict[Any, Any]):
    def get(self, key: Any, default: Any = None) -> Any:
        return default


_init_map = RegisterMap.__init__


def _map_without_memory(self: RegisterMap) -> None:
    _init_map(self)
    self._outcomes = _Forgetful()


def _few_outcomes(stack: ExitStack) -> None:
    stack.enter_context(patch.object(state_machine, "METADATA_OUTCOMES_KEPT", 2))


def _few_outcomes_never_expired(stack: ExitStack) -> None:
    _few_outcomes(stack)
    execute = RegisterMap._execute

    def executed(self: RegisterMap, command: Any) -> Applied:
        self._dropped_count = 0
        return execute(self, command)

    stack.enter_context(patch.object(RegisterMap, "_execute", executed))


MUTATIONS: dict[str, Mutation] = {
    "messages are sent before their content is durable": _replace(
        LibraryTransport, "send", _send_without_barrier
    ),
    "a tick acts on entries that aren't durable": _replace(
        RaftMember, "tick", _tick_without_barrier
    ),
    "the journal isn't synced": _replace(SimFile, "sync_data", _nothing),
    "the journal writes each change separately": _replace(
        DurableJournal, "_stage", _stage_and_write
    ),
    "dumps are not synced": _replace(SimDisk, "replace", _replace_without_sync),
    "a start doesn't align journal and dump": _replace(DumpSerializer, "_align", _nothing),
    "commit indices aren't checked": _replace(MessageFilter, "_clamp", _unclamped),
    "any dump is installed": _replace(MessageFilter, "_is_dump_known", _never),
    "connections lose messages and outlive their session": _replace(
        PeerConnection, "_on_data", _on_data_with_gaps
    ),
    "entries are appended in part": _replace(member, "_BATCH_BYTES", 100),
    "a repeated request is executed again": _replace(RegisterMap, "__init__", _map_without_memory),
    "a request with a forgotten outcome is executed": _few_outcomes_never_expired,
}


# These rules are needed too, but the simulation can't notice that they are missing, because other
# rules cover them. tests/cluster/metadata/test_raft_member.py has a scenario for each.
MASKED_MUTATIONS = {
    "responses of another term count": _replace(MessageFilter, "_is_of_another_term", _never),
    "stale resets are accepted": _replace(MessageFilter, "_is_stale_reset", _never),
    "a dump continues on another connection": _replace(RaftMember, "cancel_dump", _nothing),
    "outcomes of other requests count": _replace(RaftMember, "submit", _submit_without_name),
    "a member that lost its storage is accepted": _replace(PeerConnection, "_is_known", _always),
    "elections are possible at any time": _replace(MessageFilter, "has_a_leader", _never),
}


@contextmanager
def mutated(mutation: Mutation) -> Generator[None]:
    with ExitStack() as stack:
        mutation(stack)
        yield

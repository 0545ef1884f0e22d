"""Calls that are debounced, batched or deduplicated by a unique key."""

from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.engine_harness import EngineHarness

from perdure.core.ids import InvocationId, parse_invocation_id
from perdure.engine.commands.actions import Accepted, Existing
from perdure.engine.commands.commands import Invoke
from perdure.engine.commands.effects import Append
from perdure.engine.invocations.notifications import CANCEL_SIGNAL, input_entry
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import Source, SourceKind
from perdure.engine.tables.unique import OnConflict
from perdure.proto import service_pb2 as pb

LAST = CoalescingOptions(b"last", quiet_ms=5_000, wait_ms=12_000, count=0)
BATCH = CoalescingOptions(b"batch", quiet_ms=0, wait_ms=2_000, count=3)
JOIN = CoalescingOptions(b"key", 0, 0, 0, repeatable_ms=e.DAY_MS, on_conflict=OnConflict.JOIN)


def make(
    harness: EngineHarness, body: bytes, gather: CoalescingOptions, partition: int = 0
) -> Invoke:
    """Returns a client's call that joins a group."""
    entry, source = input_entry([("n", body.decode()[:9])], body), Source(SourceKind.INGRESS)
    id, retention = harness.new_id(partition), (e.DAY_MS, e.DAY_MS)
    return Invoke(id, e.SERVICE, source, None, 0, None, *retention, entry, None, gather)


def submit(harness: EngineHarness, command: Invoke) -> Accepted | Existing:
    outcome = harness.propose(command, harness.partition_for(command.id))
    assert isinstance(outcome, Accepted | Existing)
    return outcome


def send(harness: EngineHarness, body: bytes, gather: CoalescingOptions) -> InvocationId:
    """Submits a client's call, and returns the invocation that has its input."""
    outcome = submit(harness, make(harness, body, gather))
    assert isinstance(outcome, Accepted)
    assert outcome.invocation is not None
    return outcome.invocation


def input_of(harness: EngineHarness, shared: InvocationId) -> bytes:
    _, entry = harness.entries(shared)[0]
    return pb.InputCommandMessage.FromString(entry.payload).value.content


def joining(command: Append, gather: CoalescingOptions) -> Append:
    assert command.call is not None
    return replace(command, call=replace(command.call, coalescing=gather))


def join(
    harness: EngineHarness,
    body: bytes,
    gather: CoalescingOptions,
    *,
    partition: int = 0,
    one_way: bool = False,
) -> tuple[InvocationId, InvocationId]:
    """Lets a new handler make a call that joins others. Returns its id and the shared one."""
    caller, child = harness.invoke(id=harness.new_id(partition)), harness.new_id()
    call = e.send(1, child, e.SERVICE, body) if one_way else e.call(2, child, e.SERVICE, body)
    harness.effects(caller, joining(call, gather))
    return caller, parse_invocation_id(harness.notification(caller, 2).invocation_id)


def cancel_call(harness: EngineHarness, caller: InvocationId, shared: InvocationId) -> None:
    """Cancels a call of a handler, as SDKs do for each one that it waits for."""
    harness.effects(caller, e.send_signal(shared, CANCEL_SIGNAL))


def count_cancels(harness: EngineHarness, shared: InvocationId) -> int:
    return harness.journal(shared).count("Signal(#1)")


REPLACE = replace(JOIN, on_conflict=OnConflict.REPLACE)

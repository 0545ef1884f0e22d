"""What every new run of an invocation needs: an identity, and the journal that it starts with.

Restarts, reruns and ``continue_as_new`` all start a run, and share these steps.
"""

from perdure.core.hashing import random_seed, random_seed_of_run
from perdure.core.ids import InvocationId, parse_invocation_id
from perdure.engine.apply_context import ApplyContext
from perdure.engine.tables.invocations import Spec
from perdure.engine.tables.journal import (
    Entry,
    completion_suffix,
    named_signal_suffix,
    pack_notification,
    run_suffix,
    signal_suffix,
)
from perdure.engine.tables.keys import index_suffix
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import is_command
from perdure.proto.journal_commands import COMMANDS
from perdure.proto.runs import Retained, Run

# The server doesn't know how many awakeables a run has created, so the next one skips this many.
_AWAKEABLES_SKIPPED = 1 << 20
_AWAKEABLE_NUMBERS = 1 << 31


def next_run(
    context: ApplyContext, new_id: InvocationId, old_id: InvocationId, old: Spec, last_command: int
) -> Run:
    """Returns the identity of a run that retains the commands up to ``last_command``."""
    seed = old.random_seed or random_seed(old.prefix.seed_of if old.prefix else old_id)
    before = old.run or Run(0, seed)
    retained: list[Retained] = []
    covered = 0
    for part in (*before.retained, Retained(last_command, before.seed, before.last_awakeable)):
        if (end := min(part.last_command, last_command)) > covered:
            retained.append(Retained(end, part.seed, part.last_awakeable))
            covered = end
    return Run(
        before.number + 1,
        random_seed_of_run(new_id, before.seed + context.lsn),
        (before.last_awakeable + _AWAKEABLES_SKIPPED) % _AWAKEABLE_NUMBERS,
        tuple(retained),
        before.declared_input,
    )


def write_journal(context: ApplyContext, target: InvocationId, entries: list[Entry]) -> None:
    """Writes the entries with which a run begins, and indexes their notifications."""
    gathered: set[int] = set()
    for index, entry in enumerate(entries):
        # ``call`` is not copied, so that killing the new invocation doesn't kill the old children.
        copy = Entry(entry.type, entry.payload, context.now_ms)
        context.store.journal.put(target, index_suffix(index), copy)
        if is_command(entry.type):
            if entry.call is not None and entry.call.coalescing is not None:
                gathered |= completion_ids(entry)
            continue
        message = parse_notification(entry)
        if message.completion_id in gathered and message.WhichOneof("result") == "invocation_id":
            run = parse_invocation_id(message.invocation_id)
            context.store.notifications.put(target, run_suffix(run), 0)
        match message.WhichOneof("id"):
            case "signal_idx":
                suffix = signal_suffix(message.signal_idx)
            case "signal_name":
                suffix = named_signal_suffix(message.signal_name)
            case _:
                suffix = completion_suffix(message.completion_id)
        failed = message.WhichOneof("result") == "failure"
        context.store.notifications.put(target, suffix, pack_notification(index, failed))


def completion_ids(entry: Entry) -> set[int]:
    """Returns the completion ids that a command announces."""
    command = COMMANDS[entry.type]
    message = command.message.FromString(entry.payload)
    return {getattr(message, name) for name in command.completion_fields}


def parse_notification(entry: Entry) -> pb.NotificationMessage:
    return pb.NotificationMessage.FromString(entry.payload)

"""Resolves a step name or an index to the journal entry from which an invocation is rerun."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from perdure.core.errors import BadRequest, Unprocessable
from perdure.engine.invocations.notifications import (
    FIRST_AWAKEABLE,
    is_cancel_signal,
    output_ending,
)
from perdure.engine.tables.journal import Entry
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.frames import is_command
from perdure.proto.journal_commands import decode_entry
from perdure.proto.runs import ANNOUNCEMENT_SUFFIX, MARKERS, SAGA_FAILED

_NAMES_SHOWN_MAX = 20
# These can appear in the middle of a saga's compensations. ``SAGA_FAILED`` precedes the first one,
# so it separates the compensations of two sagas, as an ordinary step does.
_MARKERS = {(name,) for name in MARKERS if name != SAGA_FAILED}


class After(NamedTuple):
    """A starting point that is given as the last journal entry to retain."""

    entry: int


class Cut(NamedTuple):
    """A starting point from ``find_failure``: the first entry to discard, which may be a result.

    ``compensation`` is the entry of the failed compensation that the run resumes, if any.
    """

    entry: int
    compensation: int = 0


Point = str | int | After | Cut
"""Where a rerun starts: at a named step, at the command with this index, or at another entry."""


def find_step(journal: Sequence[Entry], selector: str) -> int:
    """Returns the journal index of a step or call.

    If a name occurs several times, ``name#2`` or ``name#last`` selects an occurrence.

    Raises:
        BadRequest: The step doesn't exist, or the name is ambiguous.
    """
    names = [_names_of(entry) for entry in journal]
    name, occurrence = selector, ""
    if "#" in selector and not any(selector in each for each in names):
        name, _, occurrence = selector.rpartition("#")
    indexes = [index for index, each in enumerate(names) if name in each]
    if not indexes:
        known = [*dict.fromkeys(each[0] for each in names if each and each[0])]
        shown = ", ".join(known[:_NAMES_SHOWN_MAX]) or "none"
        raise BadRequest(f"the journal has no step or call named {name!r}. It contains: {shown}")
    if occurrence == "last" or (not occurrence and len(indexes) == 1):
        return indexes[-1]
    if occurrence in map(str, range(1, len(indexes) + 1)):
        return indexes[int(occurrence) - 1]
    matches = "1 step or call" if len(indexes) == 1 else f"{len(indexes)} steps or calls"
    raise BadRequest(
        f"the journal has {matches} named {name!r}: choose one, from '{name}#1' to '{name}#last'"
    )


def find_cut(journal: Sequence[Entry], point: Point) -> int:
    """Returns the index of the first command to repeat, or the journal's length if there is none.

    Raises:
        BadRequest: The step doesn't exist, or the entry isn't a command.
        Unprocessable: The retained entries include steps that a saga has compensated, or an
            ``After`` leads to a compensation that has succeeded.
    """
    if isinstance(point, Cut):
        return point.entry
    if point == 0:
        return 1
    commands = [at for at, entry in enumerate(journal) if is_command(entry.type)]
    drops_signal = False
    if isinstance(point, After):
        if point.entry >= commands[-1]:
            return len(journal)
        index = next(at for at in commands if at > point.entry)
        drops_signal = any(map(_is_dropped_signal, journal[point.entry + 1 : index]))
    else:
        index = find_step(journal, point) if isinstance(point, str) else point
        if index not in commands:
            raise BadRequest(f"entry {index} of the journal is not a command")
    number = _with_announcement(journal, commands, commands.index(index))
    if (undone := _find_saga_start(journal, commands, number, drops_signal)) is not None:
        raise Unprocessable(
            "a saga has compensated the steps before this one, so their results are no longer "
            f"valid: rerun from {_select(journal, undone)!r}, where the saga starts"
        )
    # An index is easily off by one, and could then repeat a refund by accident. An operator who
    # really wants to repeat a compensation can select it by name.
    if isinstance(point, After) and (done := _find_succeeded_compensation(journal, index)):
        raise Unprocessable(
            f"from={point.entry} would repeat the compensation {_select(journal, done)!r}, which "
            "has succeeded: choose the step to repeat with --from-step (from_step in the admin API)"
        )
    return commands[number]


def keeps_cancellation(journal: Sequence[Entry], cut: int) -> bool:
    """Returns whether a rerun starts at a compensation of a run that was cancelled.

    Without the cancellation, the saga's block could carry on as if nothing had been undone, and a
    bulk retry would repeat work that has been called off.
    """
    number = sum(is_command(entry.type) for entry in journal[:cut])
    is_compensation = any(number == compensation for _, compensation in _undone_blocks(journal))
    if cut < len(journal) and _names_of(entry := journal[cut]):
        message: Any = decode_entry(entry.type, entry.payload)
        is_compensation |= bool(message.undoes_from)
    return is_compensation and any(map(is_cancel_signal, journal))


def keeps_all_undone_work(journal: Sequence[Entry], cut: int) -> bool:
    """Returns whether sagas have compensated, and a rerun would repeat none of their blocks."""
    number = sum(is_command(entry.type) for entry in journal[:cut])
    starts = [compensation for _, compensation in _undone_blocks(journal)]
    return bool(starts) and max(starts) <= number


def undone_entries(journal: Sequence[Entry]) -> set[int]:
    """Returns the journal indexes of the commands in saga blocks that have been compensated."""
    commands = [at for at, entry in enumerate(journal) if is_command(entry.type)]
    undone, covered = set[int](), 0
    for first, compensation in sorted(_undone_blocks(journal)):  # Concurrent blocks overlap.
        undone.update(commands[max(first, covered) : compensation])
        covered = max(covered, compensation)
    return undone


def find_undone_span(journal: Sequence[Entry]) -> range | None:
    """Returns the entries from the first compensated block to the first compensation, if any."""
    if not (blocks := _undone_blocks(journal)):
        return None
    commands = [at for at, entry in enumerate(journal) if is_command(entry.type)] + [len(journal)]
    return range(*(commands[min(numbers)] for numbers in zip(*blocks, strict=True)))


def _find_saga_start(
    journal: Sequence[Entry], commands: Sequence[int], number: int, drops_signal: bool
) -> int | None:
    """Returns the entry to rerun from instead, if command ``number`` is in a compensated block.

    Blocks can be nested or overlap, so this may be the start of another block.
    """
    start = None
    for first, compensation in sorted(_undone_blocks(journal), reverse=True):
        undone = next((at for at in range(first, number) if _names_of(journal[commands[at]])), None)
        # Without the signal that made it fail, the block would continue instead of compensating.
        is_in_block = number < compensation or (number == compensation and drops_signal)
        if undone is not None and is_in_block:
            start, number, drops_signal = commands[undone], undone, False
    return start


def _find_succeeded_compensation(journal: Sequence[Entry], cut: int) -> int | None:
    """Returns the index of a succeeded compensation after ``cut``, if its saga began before it."""
    kept = [entry for entry in journal[:cut] if is_command(entry.type)]
    last_work = max((number for number, entry in enumerate(kept) if _names_of(entry)), default=0)
    payloads = (e.payload for e in journal[cut:] if e.type in (T.RUN_COMPLETION, T.CALL_COMPLETION))
    results = map(pb.NotificationMessage.FromString, payloads)
    succeeded = {each.completion_id for each in results if not each.HasField("failure")}
    for index, entry in enumerate(journal[cut:], cut):
        names = _names_of(entry)
        if not names or names[0] in MARKERS or names[0].endswith(ANNOUNCEMENT_SUFFIX):
            continue
        message: Any = decode_entry(entry.type, entry.payload)
        is_done = entry.type == T.ONE_WAY_CALL_COMMAND or message.result_completion_id in succeeded
        if is_done and 0 < message.undoes_from <= last_work:
            return index
    return None


def _is_dropped_signal(entry: Entry) -> bool:
    """Returns whether an entry is a signal that, unlike an awakeable's result, a rerun discards."""
    if entry.type != T.SIGNAL_NOTIFICATION:
        return False
    return pb.NotificationMessage.FromString(entry.payload).signal_idx < FIRST_AWAKEABLE


def _undone_blocks(journal: Sequence[Entry]) -> Sequence[tuple[int, int]]:
    """Returns the command numbers at which each compensated saga started and began to undo."""
    last = next((entry for entry in reversed(journal) if is_command(entry.type)), None)
    ending = output_ending(last.payload) if last and last.type == T.OUTPUT_COMMAND else None
    return ending.undone if ending is not None else [*_marked_blocks(journal)]


def _marked_blocks(journal: Sequence[Entry]) -> Iterator[tuple[int, int]]:
    """Finds the compensated blocks of an unfinished or killed run, which has no ``Ending``."""
    commands = [at for at, entry in enumerate(journal) if is_command(entry.type)]
    # Nested sagas can start at the same command, so any ordinary step ends a series.
    compensating: set[int] = set()
    for number, at in enumerate(commands):
        names = _names_of(entry := journal[at])
        if not names or names in _MARKERS or names[0].endswith(ANNOUNCEMENT_SUFFIX):
            continue
        message: Any = decode_entry(entry.type, entry.payload)
        if not message.undoes_from:
            compensating.clear()
        elif message.undoes_from not in compensating:
            compensating.add(message.undoes_from)
            yield message.undoes_from, _with_announcement(journal, commands, number)


def _with_announcement(journal: Sequence[Entry], commands: Sequence[int], number: int) -> int:
    """Returns the number of the command that announces a ``once`` step, or else ``number``."""
    previous, step = number - 1, number
    while step + 1 < len(commands) and _names_of(journal[commands[step]]) in _MARKERS:
        step += 1
    name = next(iter(_names_of(journal[commands[step]])), None)
    while _names_of(journal[commands[previous]]) in _MARKERS:
        previous -= 1
    is_announced = _names_of(journal[commands[previous]]) == (f"{name}{ANNOUNCEMENT_SUFFIX}",)
    return previous if is_announced else number


def _select(journal: Sequence[Entry], index: int) -> str:
    """Returns the name that a user would pass to rerun from ``index``, such as ``charge#2``."""
    name = _names_of(journal[index])[0].removesuffix(ANNOUNCEMENT_SUFFIX)
    indexes = [at for at, entry in enumerate(journal) if name in _names_of(entry)]
    return f"{name}#{sum(at < index for at in indexes) + 1}" if len(indexes) > 1 else name


def _names_of(entry: Entry) -> tuple[str, ...]:
    """Returns the names by which users can refer to a step or call, fully qualified name first.

    The result is empty for other kinds of journal entry.
    """
    if entry.type == T.RUN_COMMAND:
        return (pb.RunCommandMessage.FromString(entry.payload).name,)
    if entry.type not in (T.CALL_COMMAND, T.ONE_WAY_CALL_COMMAND):
        return ()
    kind = pb.CallCommandMessage if entry.type == T.CALL_COMMAND else pb.OneWayCallCommandMessage
    call = kind.FromString(entry.payload)
    return f"{call.service_name}/{call.handler_name}", call.handler_name

"""The report that a worker returns after replaying an invocation for inspection.

The report is serialized as JSON, and is encrypted by the program's codec if there is one. The
worker formats all values as strings, because only the worker has the program's classes.
"""

from typing import Literal

import msgspec


class SourceLine(msgspec.Struct, frozen=True):
    """A numbered line of source code."""

    number: int
    text: str


class CodeLocation(msgspec.Struct, frozen=True, kw_only=True):
    """A source location. `source` contains the surrounding lines, if the file is available."""

    file: str
    line: int
    function: str
    source: tuple[SourceLine, ...] = ()


class InspectedArgument(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An argument, with the name of its parameter. A long `value` is truncated in the middle.

    `json` is the untruncated value as JSON text. It is included only on request.
    """

    name: str
    value: str
    json: str = ""


class InspectedCommand(msgspec.Struct, frozen=True, kw_only=True):
    """A journal command, with its arguments as recomputed by the replay.

    The command runs a step, makes a call, sends a signal, or completes a promise or an awakeable.
    `index` is its journal entry, or null if the handler makes a call that isn't in the journal.
    `has_changed` is true if the arguments differ from the recorded fingerprint.
    """

    index: int | None
    kind: Literal["step", "call", "send", "signal", "resolve", "reject"]
    name: str
    arguments: tuple[InspectedArgument, ...]
    location: CodeLocation | None = None
    has_changed: bool = False


class InspectedStack(msgspec.Struct, frozen=True, kw_only=True):
    """Where a task is waiting, or where an exception was raised. The innermost frame is last."""

    kind: Literal["waiting", "failed"]
    title: str
    frames: tuple[CodeLocation, ...]
    task_count: int = 1  # Tasks waiting at the same location share one stack.
    index: int | None = None  # the journal entry of the step or call that is awaited or failing


class InspectionReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of replaying an invocation for inspection.

    `commands` is paginated, and `next_from` is the journal index at which the next page starts.
    `warnings` explains why the report may differ from what happened in production.
    `definition` is the previous definition of the handler that was replayed, if any.
    """

    commands: tuple[InspectedCommand, ...]
    stacks: tuple[InspectedStack, ...]
    warnings: tuple[str, ...] = ()
    next_from: int | None = None
    definition: str = ""

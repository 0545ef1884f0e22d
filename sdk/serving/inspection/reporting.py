"""Builds an inspection report by replaying an invocation with side effects blocked.

The report shows the arguments of each step and call, and where the handler failed or is waiting.
"""

import sys
from collections.abc import Iterator

from perdure.core import limits
from perdure.proto.inspection import (
    InspectedArgument,
    InspectedCommand,
    InspectedStack,
    InspectionReport,
)
from perdure.sdk.detectors import guard
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.profile_function import set_profile
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.serving.inspection.discrepancies import find_discrepancies
from perdure.sdk.serving.inspection.halting import CannotReplay, Halted, replay_and_halt
from perdure.sdk.serving.inspection.parameters import name_arguments
from perdure.sdk.serving.inspection.recorder import ReplayedCommand
from perdure.sdk.serving.inspection.sources import Sources
from perdure.sdk.serving.inspection.stacks import HaltedStack
from perdure.sdk.serving.inspection.values import format_value, shorten
from perdure.sdk.serving.inspection.whole_values import to_json
from perdure.sdk.serving.replay import Recording

# A page ends early once its arguments exceed this.
PAGE_CHARACTERS_MAX = 500_000
# Limits on the size of the rest of a report.
STACKS_MAX = 50
STACK_FRAMES_MAX = 30
_TEXT_CHARACTERS_MAX = 1_000  # for each title, name or warning
_NONDETERMINISTIC_LINES_MAX = 5
# Watching for clocks and random numbers makes a replay several times slower, so it stops after this
# many commands.
WATCHED_COMMANDS_MAX = 2_000


async def inspect_recording(
    app: BaseApp, recording: Recording, first: int = 0, limit: int = 100, *, is_whole: bool = False
) -> InspectionReport:
    """Replays a journal, and returns a report with one page of steps and calls.

    The page starts at the journal index ``first``, and has at most ``limit`` items. If the journal
    can't be replayed at all, the report contains only a warning. With ``is_whole``, the page has a
    single item, whose arguments are also included as untruncated JSON.

    The program's code runs without a time limit.
    """
    reporter = _Reporter(recording, first, 1 if is_whole else limit, is_whole)
    try:
        return await replay_and_halt(
            app,
            recording,
            reporter.make_report,
            on_start=reporter.on_start,
            on_command=reporter.on_command,
        )
    except CannotReplay as error:
        return InspectionReport(commands=(), stacks=(), warnings=(str(error),))


class _Reporter:
    """Builds the inspection report for a replay.

    Arguments are formatted as soon as the handler issues a step or call, but only for the requested
    page. Stacks and warnings are added once the replay has halted.
    """

    _attempt: HandlerAttempt

    def __init__(self, recording: Recording, first: int, limit: int, is_whole: bool) -> None:
        self._recording = recording
        self._first = first
        self._limit = limit
        self._is_whole = is_whole
        self._json_bytes_left = limits.INSPECTED_ARGUMENTS_BYTES_MAX
        self._page: list[tuple[ReplayedCommand, tuple[InspectedArgument, ...]]] = []
        self._characters = 0
        self._next_from: int | None = None
        self._omitted = 0  # commands that aren't in the journal, and so can't start a page
        self._nondeterministic: list[str] = []
        self._sources = Sources()

    def on_start(self, attempt: HandlerAttempt) -> None:
        self._attempt = attempt
        guard.protect(attempt.loop, self._on_nondeterminism)

    def on_command(self, command: ReplayedCommand) -> bool:
        """Adds a step or call to the report, and returns whether it was added.

        Reports are paginated, so anything outside the requested page is skipped.
        """
        loop = self._attempt.loop
        if loop.watch is not None and command.number > WATCHED_COMMANDS_MAX:
            if sys.getprofile() is loop.watch:
                set_profile(None)
            loop.watch = None
        index = self._attempt.start.known_entries if command.index is None else command.index
        if index < self._first or self._next_from is not None:
            return False
        is_full = len(self._page) >= self._limit or self._characters >= PAGE_CHARACTERS_MAX
        if is_full and self._page:
            if self._page[-1][0].index is None:
                self._omitted += 1
            else:
                self._next_from = index
            return False
        arguments = self._format_arguments(command)
        self._page.append((command, arguments))
        self._characters += sum(len(each.name) + len(each.value) for each in arguments)
        return True

    def make_report(self, halted: Halted) -> InspectionReport:
        comparison = halted.attempt.journal.arguments
        changed = {each.command for each in comparison.differences} if comparison else set()
        commands = tuple(
            InspectedCommand(
                index=command.index,
                kind=command.kind,
                name=shorten(command.name, _TEXT_CHARACTERS_MAX),
                arguments=arguments,
                location=self._sources.locate(*command.location) if command.location else None,
                has_changed=command.number in changed,
            )
            for command, arguments in self._page
        )
        stacks = tuple(map(self._convert_stack, halted.stacks[:STACKS_MAX]))
        warnings = tuple(shorten(each, _TEXT_CHARACTERS_MAX) for each in self._warn(halted))
        return InspectionReport(
            commands=commands,
            stacks=stacks,
            warnings=warnings,
            next_from=self._next_from,
            definition=halted.definition,
        )

    def _on_nondeterminism(self, description: str) -> None:
        known = self._nondeterministic
        if len(known) < _NONDETERMINISTIC_LINES_MAX and description not in known:
            known.append(description)

    def _format_arguments(self, command: ReplayedCommand) -> tuple[InspectedArgument, ...]:
        journal, loop = self._attempt.journal, self._attempt.loop
        refusal = loop.refusal
        journal.is_ended = True  # so that a `__repr__` can't add commands to the replay
        try:
            return tuple(self._format_argument(*each) for each in name_arguments(command).items())
        finally:
            journal.is_ended, loop.refusal = False, refusal

    def _format_argument(self, name: str, value: object) -> InspectedArgument:
        whole = to_json(value, self._json_bytes_left) if self._is_whole else ""
        self._json_bytes_left -= len(whole.encode())
        name = shorten(name, _TEXT_CHARACTERS_MAX)
        return InspectedArgument(name=name, value=format_value(value), json=whole)

    def _convert_stack(self, stack: HaltedStack) -> InspectedStack:
        frames, command = stack.frames[-STACK_FRAMES_MAX:], stack.command or stack.first_awaited
        return InspectedStack(
            kind=stack.kind,
            title=shorten(stack.title, _TEXT_CHARACTERS_MAX),
            frames=tuple(self._sources.locate(frame.f_code, line) for frame, line in frames),
            task_count=stack.task_count,
            index=command.index if command is not None else None,
        )

    def _warn(self, halted: Halted) -> Iterator[str]:
        yield from find_discrepancies(halted, self._recording)
        for description in self._nondeterministic:
            yield f"{description}."
        for path in self._sources.find_changed_files():
            yield f"{path} has changed since it was loaded, so its source lines may be wrong."
        if self._omitted:
            yield f"{self._omitted:,} more steps and calls that aren't in the journal are omitted."
        if len(halted.stacks) > STACKS_MAX:
            yield f"Only the first {STACKS_MAX} of {len(halted.stacks):,} stacks are shown."
        if any(len(stack.frames) > STACK_FRAMES_MAX for stack in halted.stacks[:STACKS_MAX]):
            yield f"Only the innermost {STACK_FRAMES_MAX} frames of each stack are shown."

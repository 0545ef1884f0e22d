"""The report that ``perdure debug`` prints about the recorded failure and the replay's outcome."""

import re
import shlex
from collections.abc import Iterator

import msgspec

from perdure.cli.development.debugging.stacks import Stack
from perdure.cli.development.debugging.subject import Subject
from perdure.cli.output import plain, print_message, print_warning, style
from perdure.embed.check.reproduction import Replay
from perdure.sdk.errors import JournalMismatch
from perdure.sdk.runtime.causes import name_error
from perdure.sdk.serving.inspection.discrepancies import find_discrepancies

OWN_SDK = "perdure-sdk-python/"
# Matches an SDK frame in a traceback, including its source lines.
_SDK_FRAME = re.compile(r'^([ |]*)File ".*/perdure/(?:sdk|core)/.*\n(?:\1  .*\n)*', re.MULTILINE)
_LISTED_MAX = 5  # applies to non-determinism warnings and to stacks


class Account(msgspec.Struct, kw_only=True):
    """A report of a replay's outcome. It is also serialized as the ``--json`` output."""

    id: str
    target: str
    status: str
    # The error message and traceback that the server recorded.
    failure: str
    traceback: str
    # The error that the replay raised, and a summary of each stack in which it stopped.
    error: str
    stacks: list[str]
    failing_step: str | None
    warnings: list[str]
    # The ID of the invocation that is blocking this one, if any.
    debug_next: str | None
    # The previous definition that was replayed, if any.
    definition: str | None


def make_account(subject: Subject, replay: Replay, stacks: list[Stack], note: str) -> Account:
    """Builds the report for a replay that has stopped.

    ``note`` is added to the report's warnings if the replay ended in a journal mismatch.
    """
    description, step, error = subject.description, replay.failing_step, replay.halted.error
    failure, traceback = description.failure.message, description.failure.stacktrace
    if step is not None:
        traceback = replay.read_traceback(step) or traceback
    warnings = [*_find_warnings(subject, replay)]
    if note and isinstance(error, JournalMismatch):
        warnings.append(note)
    sentence = description.why.sentence or description.reason.sentence or description.status
    return Account(
        id=description.id,
        target=description.target,
        status=replay.decode(sentence),
        failure=replay.decode(failure),
        traceback=_SDK_FRAME.sub("", replay.decode(traceback)),
        error="" if error is None else name_error(error),
        stacks=[stack.summary for stack in stacks],
        failing_step=None if step is None else step.name,
        warnings=warnings,
        debug_next=description.why.find_next(),
        definition=replay.halted.definition or None,
    )


def show_account(account: Account, program: str) -> None:
    """Prints the report in human-readable form."""
    print_message(style(plain(f"{account.target}  {account.id}"), bold=True))
    if account.definition:
        _show_lines("Previous definition: ", account.definition)
    if account.status:
        _show_lines("Status: ", account.status)
    if account.failure and account.failure not in account.status:
        _show_lines("Recorded failure: ", account.failure)
    if account.traceback:
        _show_lines("Recorded traceback:\n", account.traceback)
    for warning in account.warnings:
        print_warning(warning)
    if account.debug_next:
        command = shlex.join(["perdure", "debug", account.debug_next, program])
        print_message(f"It is held up by another invocation. Debug that next: {plain(command)}")
    if account.error:
        _show_lines("The replay raised ", account.error)
    elif not account.stacks:
        print_message("The handler returned without an error.")
    if account.stacks:
        print_message("The replay stopped at:")
    for number, summary in enumerate(account.stacks[:_LISTED_MAX], 1):
        print_message(f"  {number}  {plain(summary)}")
    if len(account.stacks) > _LISTED_MAX:
        print_message(f"  and {len(account.stacks) - _LISTED_MAX} more")


def _show_lines(label: str, text: str) -> None:
    first, *others = (label + text).rstrip().split("\n")
    print_message("\n  ".join(map(plain, (first, *others))))


def _find_warnings(subject: Subject, replay: Replay) -> Iterator[str]:
    description, error = subject.description, replay.halted.error
    if description.sdk_version and not description.sdk_version.startswith(OWN_SDK):
        yield f"{description.sdk_version} recorded this journal, so it may not match this program."
    if isinstance(error, JournalMismatch):
        yield (
            "This code diverges from the journal. Either it isn't the version that recorded the "
            "journal, or it isn't deterministic."
        )
    yield from [*replay.nondeterminism][:_LISTED_MAX]
    yield from find_discrepancies(replay.halted, subject.recording)
    if description.status == "completed" and not subject.recording.has_result:
        yield (
            "The invocation was killed or ended from outside. The replay shows how far it got, "
            "but nothing is waiting there now."
        )
    if description.run_number > 1:
        yield f"This is run {description.run_number}. The journals of earlier runs aren't retained."

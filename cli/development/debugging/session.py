"""Replays an invocation, and opens ``pdb`` or an editor's debugger where the replay stops."""

import asyncio
import re
import reprlib
import shlex
from bdb import BdbQuit
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import TypeVar

from perdure.cli import exit_codes
from perdure.cli.development.debugging.account import OWN_SDK, Account, make_account, show_account
from perdure.cli.development.debugging.barrier import rejecting_prompt_calls
from perdure.cli.development.debugging.editor import find_editor, stop_in_editor
from perdure.cli.development.debugging.prompt import ReplayDebugger, leave
from perdure.cli.development.debugging.stacks import Stack, find_replay_stacks, find_step_stacks
from perdure.cli.development.debugging.subject import CannotDebug, Subject
from perdure.cli.output import plain, print_error, print_message, print_warning
from perdure.embed.check.reproduction import Replay
from perdure.sdk.api.steps import Step
from perdure.sdk.errors import UndecodablePayload
from perdure.sdk.runtime.causes import find_root, name_error
from perdure.sdk.runtime.slots import size_default_executor
from perdure.sdk.serialization.payloads import ENCRYPTED, TOKEN
from perdure.sdk.serving.app import App
from perdure.sdk.serving.inspection.halting import CannotReplay
from perdure.sdk.serving.inspection.recorder import ReplayedCommand

T = TypeVar("T")
_EDITOR_STOPS_MAX = 5  # the user has to continue through each of them
# Matches a protobuf value (field 1 and its length) that starts with AesGcmCodec's marker.
_ENCRYPTED_VALUE = re.compile(rb"\n[\x80-\xff]{0,4}[\x00-\x7f]" + ENCRYPTED)
_CODEC_ADVICE = "give the program's App the same codec and keys as in production"
_SHORT = reprlib.Repr()
_SHORT.maxstring = _SHORT.maxother = 200


class Session:
    """A debugging session, which replays one invocation against a program."""

    def __init__(
        self, subject: Subject, app: App, program: str, mismatch_note: str, middleware: bool = False
    ) -> None:
        description = subject.description
        failing = {each.command_index or each.step for each in description.step_attempts}
        failure = description.failure
        if failure.command_index:
            failing.add(failure.command_index)

        def is_latest(step: ReplayedCommand) -> bool:
            return step.number == failure.command_index or step.completion == failure.completion_id

        self.replay = Replay(app, subject.recording, failing, is_latest, runs_middleware=middleware)
        self._subject = subject
        self._app = app
        self._program = program
        self._mismatch_note = mismatch_note

    def run(self, on_halt: Callable[[Account], T], debugger: ReplayDebugger | None = None) -> T:
        """Replays the journal, then calls ``on_halt`` with a report and returns its result.

        ``on_halt`` runs before the handler is unwound, so it can inspect the handler's frames.

        Raises:
            CannotDebug: The program can't replay this journal.
        """
        self._check_replayable()

        def halt() -> T:
            if debugger is not None:
                debugger.stop_watching()  # otherwise `step` would enter the reporting code
            return on_halt(self._describe())

        # `asyncio.run` would take over Ctrl-C, which the prompt needs.
        loop = asyncio.new_event_loop()
        size_default_executor(loop)
        try:
            return loop.run_until_complete(self.replay.run(halt))
        except CannotReplay as error:
            advice = "use the version of the program and of perdure that recorded the journal"
            raise CannotDebug(str(error), advice) from error
        except KeyboardInterrupt:
            print_error("interrupted")
            leave(exit_codes.INTERRUPTED)  # a handler's thread may be at the prompt
        finally:
            loop.close()

    def debug(self, breakpoints: Sequence[str], runs_step: bool) -> None:
        """Replays the journal interactively, and stops where the handler fails or has to wait.

        Uses the editor's debugger if one is attached, and ``pdb`` otherwise. If ``runs_step`` is
        true, the failing step is then executed locally, with its real side effects.
        """
        editor = find_editor()
        debugger = None
        if editor is None:
            debugger = ReplayDebugger()
            for location in breakpoints:
                debugger.add_breakpoint(location)
        elif breakpoints:
            print_warning("--break is ignored in an editor's debugger. Set breakpoints there")

        def on_halt(account: Account) -> None:
            show_account(account, self._program)
            stacks = find_replay_stacks(self.replay)
            raised = self._run_step("", debugger) if runs_step else []
            if not raised and not stacks:
                print_message(
                    "There is no line to stop at. Set a breakpoint with --break FILE:LINE."
                )
            elif debugger is not None:
                self._prompt(debugger, raised, stacks, has_run_step=runs_step)
            else:
                for stack in (raised + stacks)[:_EDITOR_STOPS_MAX]:
                    stop_in_editor(editor, stack)

        with rejecting_prompt_calls(), debugger.watching() if debugger else nullcontext():
            self.run(on_halt, debugger)

    def _prompt(
        self, debugger: ReplayDebugger, raised: list[Stack], stacks: list[Stack], has_run_step: bool
    ) -> None:
        if len(raised + stacks) > 1:
            print_message("Use `stacks` to list the stacks, and `stacks 2` to switch.")
        if (step := self.replay.failing_step) is not None and not has_run_step:
            print_message(plain(f"Use `runstep` to run {_format_call(step)} on this machine."))
        while (choice := debugger.explore(raised + stacks)) is not None:
            raised = self._run_step(choice, debugger)

    def _run_step(self, choice: str, debugger: ReplayDebugger | None) -> list[Stack]:
        """Executes a step on this machine, with its real side effects.

        ``choice`` is the step's journal index as typed by the user, or empty for the failing step.
        Returns the stacks to debug if the step raises an exception, and an empty list otherwise.
        """
        if (step := self._choose_step(choice)) is None:
            return []
        print_message(plain(f"Running {_format_call(step)} on this machine. Nothing is recorded."))
        if isinstance(step.target, Step) and step.target.is_once:
            print_message("Its transaction will be rolled back.")
        try:
            with debugger.watching() if debugger else nullcontext():
                result = self.replay.run_step(step)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # bulkhead: the user wants to debug this error
            print_message(plain(f"The step raised {name_error(error)}"))
            return [*find_step_stacks(step.name, error)]
        print_message(plain(f"The step succeeded, and returned {_SHORT.repr(result)}"))
        return []

    def _choose_step(self, choice: str) -> ReplayedCommand | None:
        steps = {str(self.replay.index_of(step)): step for step in self.replay.runnable_steps}
        if choice.lstrip("#") in steps:
            return steps[choice.lstrip("#")]
        if not choice and self.replay.failing_step is not None:
            return self.replay.failing_step
        unfinished = [step for step in steps.values() if step.status == "unfinished"]
        if not choice and len(unfinished) == 1 and unfinished[0].index is not None:
            return unfinished[0]
        problem = f"There is no such step: {choice}." if choice else "No step is failing."
        others = [f"`runstep {index}` for {step.name}" for index, step in steps.items()]
        print_message(plain(f"{problem} Use {', '.join(others[:10])}." if others else problem))
        return None

    def _check_replayable(self) -> None:
        recording = self._subject.recording
        target = f"{recording.service}/{recording.handler}"
        if self._app.find(recording.service, recording.handler) is None:
            check_sdk(self._subject)
            raise CannotDebug(
                f"{self._program} has no handler {target}. Its services: "
                + ", ".join(self._app.services),
                f"pass the program that declares {target}, in the version that ran it",
            )
        if not self._app.encodes_payloads and (
            _ENCRYPTED_VALUE.search(recording.frames) or TOKEN.search(recording.failure)
        ):
            message = f"the journal is encoded, but {self._program} has no payload codec"
            raise CannotDebug(message, _CODEC_ADVICE)
        if not recording.has_begun:
            raise self._explain_unstarted()

    def _explain_unstarted(self) -> CannotDebug:
        description = self._subject.description
        why, reason = description.why, description.reason.sentence
        advice = f"wait until it starts, or see `perdure invocations describe {description.id}`"
        if (holder := why.find_next()) is not None:
            command = shlex.join(["perdure", "debug", holder, self._program])
            advice = f"debug the invocation that holds it up: `{command}`"
        return CannotDebug(
            f"{description.id} hasn't started, so there is nothing to replay: "
            + (f"{reason}; {why.sentence}" if why.circle else why.sentence or reason),
            advice,
        )

    def _describe(self) -> Account:
        error = self.replay.halted.error
        if isinstance(error, BdbQuit):  # from a debugger that the program has started itself
            leave(0)
        if error is not None and isinstance(find_root(error), UndecodablePayload):
            raise CannotDebug(f"{self._program} can't decode the journal: {error}", _CODEC_ADVICE)
        stacks = find_replay_stacks(self.replay)
        return make_account(self._subject, self.replay, stacks, self._mismatch_note)


def check_sdk(subject: Subject) -> None:
    """Raises ``CannotDebug`` if the journal was recorded by an SDK other than perdure's."""
    sdk = subject.description.sdk_version
    if sdk and not sdk.startswith(OWN_SDK):
        raise CannotDebug(
            f"{subject.description.target} uses {sdk}, and only handlers written with perdure's "
            "SDK can be replayed here",
            f"see its journal with `perdure invocations describe {subject.description.id}`",
        )


def _format_call(step: ReplayedCommand) -> str:
    keywords = (f"{name}={_SHORT.repr(value)}" for name, value in step.kwargs.items())
    return f"{step.name}({', '.join([*map(_SHORT.repr, step.args), *keywords])})"

"""The compatibility check: tests a program against stored items, and groups what it finds.

``perdure check``, the automatic check, ``perdure dev`` and the test fixture all use this module.
They differ only in where the items come from.
"""

import re
from collections import Counter, defaultdict
from copy import copy
from typing import TYPE_CHECKING, Any, assert_never, get_args
from urllib.parse import unquote

from msgspec.structs import replace

from perdure.core.escaping import escape
from perdure.core.schedule_times import SCHEDULE_HEADER
from perdure.proto.check import (
    Finding,
    Item,
    RegisteredService,
    Severity,
    StoredJournal,
    StoredNames,
    StoredSchedule,
    StoredState,
    Survey,
)
from perdure.proto.frames import MessageType, encode_frame
from perdure.proto.input_declarations import SENDER_HEADER
from perdure.sdk.api.handlers import Handler
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.field_numbers import (
    INPUT_HEADERS,
    INPUT_VALUE,
    START_DECLARED_INPUT,
    START_KEY,
    START_KNOWN_ENTRIES,
)
from perdure.sdk.serving.check import remedies, stored_state
from perdure.sdk.serving.check.callers import compare_service
from perdure.sdk.serving.check.error_classes import ErrorClassCheck
from perdure.sdk.serving.check.problems import ReplayProblem, explain_fault, redact_description
from perdure.sdk.serving.guard_advice import GuardTally
from perdure.sdk.serving.manifest import PROTOCOL_MAX
from perdure.sdk.serving.replay import Recording, ReplayResult, replay

if TYPE_CHECKING:  # avoids an import cycle
    from perdure.sdk.serving.app import App

# Numbers, other than line numbers, differ between invocations that took the same code path.
_NUMBERS = re.compile(r"(?<![:\d])\d+")


class Checker:
    """Tests whether an application can read journals, state and the inputs of schedules.

    Args:
        is_strict: Whether a difference in arguments is an error rather than a warning.
        is_isolated: Whether to block side effects, skip middleware and keep values out of the
            findings. A replay that may have failed only for these reasons counts as unchecked.
    """

    def __init__(self, app: "App", *, is_strict: bool = False, is_isolated: bool = False) -> None:
        self.app = app
        self.counts = Counter[str]()  # the number of items, by unit
        # The same for each handler and definition. The current definition's name is "".
        self.definitions = defaultdict[tuple[str, str], Counter[str]](Counter)
        self.guards = GuardTally()
        self.examples = dict[str, Recording]()  # the journal of each finding's example
        self._is_strict = is_strict
        self._is_isolated = is_isolated
        self._error_classes = ErrorClassCheck()
        self._groups = dict[str, Finding]()
        self._states = dict[str, stored_state.StateCheck]()

    @property
    def findings(self) -> list[Finding]:
        """The findings so far, sorted by severity and then from most to least frequent."""
        findings = [*self._groups.values()]
        for state in self._states.values():
            findings += state.find_renamed_fields()
        order = get_args(Severity)
        return sorted(findings, key=lambda each: (order.index(each.severity), -each.count))

    async def add(self, item: Item) -> Finding | None:
        """Checks one item, and returns its own finding, if it has one."""
        match item:
            case StoredJournal(id, service, handler, version, frames, failure, has_begun):
                recording = Recording(service, handler, version, frames, failure, has_begun)
                return await self.add_recording(id, recording)
            case StoredState():
                return self._add_state(item)
            case StoredSchedule():
                return await self._replay("schedule", item.name, _record_next_run(item))
            case _:
                assert_never(item)

    async def add_recording(self, invocation: str, recording: Recording) -> Finding | None:
        """Like ``add``, for an invocation's journal."""
        finding = await self._replay("invocation", invocation, recording)
        if finding is not None:
            self.examples.setdefault(self._groups[finding.group].example, recording)
        return finding

    def add_problem(self, invocation: str, target: str, problem: ReplayProblem) -> None:
        """Reports an invocation whose problem is known without a replay."""
        self.counts["invocation"] += 1
        self._report("invocation", invocation, target, problem)

    def review(self, survey: Survey) -> list[Finding | None]:
        """Returns a result for each stored name, or a finding for each change to an interface.

        The results don't depend on earlier items, which another process may have checked.
        """
        match survey:
            case StoredNames(service, names):
                check = self._find_state_check(service)
                return check.review_names(names) if check else [None for _ in names]
            case RegisteredService():
                return [each.to_finding() for each in compare_service(self.app, survey)]
            case _:
                assert_never(survey)

    async def _replay(self, unit: str, name: str, recording: Recording) -> Finding | None:
        self.counts[unit] += 1
        target = f"{recording.service}/{recording.handler}"
        result = await replay(self.app, recording, is_isolated=self._is_isolated)
        problem, handler = result.problem, self.app.find(recording.service, recording.handler)
        if handler is not None and (problem is None or problem.is_harmless):
            self.guards.add(result.guards)
            self.definitions[target, result.definition][unit] += 1
            difference = problem or _find_changed_arguments(handler, result)
            risk = _find_superseded(handler, result) or self._error_classes.find_problem(recording)
            risk = risk or _find_dropped_signal(handler, result)
            problem = (difference or risk) if self._is_strict else (risk or difference)
            if result.passed_fault is not None:
                problem = explain_fault(result.passed_fault, is_passed=True)
        elif problem is not None and problem.kind in ("mismatch", "exception"):
            cause = self._error_classes.find_problem(recording)
            if cause is not None:
                problem = replace(problem, remedy=f"{cause.remedy}\n{problem.remedy}")
        return self._report(unit, name, target, problem) if problem is not None else None

    def _add_state(self, state: StoredState) -> Finding | None:
        self.counts[stored_state.UNIT] += 1
        check = self._find_state_check(state.service)
        if check is None or (unreadable := check.read(state)) is None:
            return None
        example = "" if self._is_isolated else f"in {state.service}/{state.key}"
        return self._report(stored_state.UNIT, example, *unreadable)

    def _find_state_check(self, name: str) -> stored_state.StateCheck | None:
        """Returns None if no code will read the service's state."""
        service: object = self.app.services.get(name)
        if name not in self._states and isinstance(service, type):
            self._states[name] = stored_state.StateCheck(
                service, self.app.payloads, hides_names=self._is_isolated
            )
        return self._states.get(name)

    def _report(self, unit: str, example: str, target: str, problem: ReplayProblem) -> Finding:
        redacted = problem.redacted or problem.text
        finding = Finding(
            kind=problem.kind,
            severity=self._rate(problem),
            unit=unit,
            target=target,
            text=redacted if self._is_isolated else problem.text,
            remedy=problem.remedy,
            example=example,
            group=f"{unit} {target} {problem.kind}\n"
            + (redacted if problem.kind == "task" else _NUMBERS.sub("0", redacted)),
        )
        if finding.group in self._groups:
            self._groups[finding.group].count += 1
        else:
            self._groups[finding.group] = copy(finding)
        return finding

    def _rate(self, problem: ReplayProblem) -> Severity:
        # A codec may need the network, which an isolated check doesn't have.
        if self._is_isolated and problem.kind in ("blocked", "codec"):
            return "unchecked"
        if self._is_strict and problem.kind in ("arguments", "fault", "values"):
            return "error"
        return "warning" if problem.is_harmless else "error"


def _find_changed_arguments(
    handler: Handler[..., Any], result: ReplayResult
) -> ReplayProblem | None:
    changed = next((each for each in result.differences if not each.is_expected), None)
    if changed is None:
        return None
    text, redacted = (
        f"  recorded #{changed.index}  {escape(description)}\n"
        f"  now          different arguments   {changed.location}"
        for description in (changed.description, redact_description(changed.description))
    )
    return ReplayProblem("arguments", text, remedies.keep_old_values(handler), redacted)


def _find_superseded(handler: Handler[..., Any], result: ReplayResult) -> ReplayProblem | None:
    if not result.older_code:
        return None
    return ReplayProblem("superseded", result.older_code, remedies.keep_definition(handler))


def _find_dropped_signal(handler: Handler[..., Any], result: ReplayResult) -> ReplayProblem | None:
    if result.wait is None or not result.wait.dropped:
        return None
    dropped, awaited = " and ".join(result.wait.dropped), " and ".join(result.wait.awaited)
    text = (
        f"  recorded     a wait for {escape(dropped)}\n"
        f"  now          the code awaits {escape(awaited) or 'no signal'} there"
    )
    return ReplayProblem("signal", text, remedies.keep_wait(handler))


def _record_next_run(schedule: StoredSchedule) -> Recording:
    """Returns the journal with which a schedule's next run will start."""
    service, *key, handler = map(unquote, schedule.call.split("/"))
    # One known entry and the key. With an empty input declaration, a rejected input is blamed on
    # the code rather than on the caller.
    start = wire.number(START_KNOWN_ENTRIES, 1) + wire.text(START_KEY, "/".join(key))
    start += wire.data(START_DECLARED_INPUT, b"")
    headers = {SCHEDULE_HEADER: schedule.name, SENDER_HEADER: schedule.declaration}
    entry = wire.headers(INPUT_HEADERS, headers)
    entry += wire.value(INPUT_VALUE, schedule.input)
    frames = encode_frame(MessageType.START, start) + encode_frame(MessageType.INPUT_COMMAND, entry)
    return Recording(service, handler, PROTOCOL_MAX, frames, has_begun=False)

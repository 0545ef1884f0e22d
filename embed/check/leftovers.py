"""Works out after a check which guards and previous definitions are no longer needed.

Code is unused only if the check saw everything, and no other version can still start invocations
that would need it. An unresolved failure needs the code on which it would continue.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from enum import Enum
from pathlib import Path

import msgspec

from perdure.embed.check.failures import UNIT, FailureCheck
from perdure.embed.check.interfaces import Document, find_serving
from perdure.embed.check.server_check import Coverage
from perdure.sdk.api.definitions import Definition
from perdure.sdk.api.guard_names import walk_with_helpers
from perdure.sdk.api.inputs import declared_by
from perdure.sdk.serving.app import App
from perdure.sdk.serving.check.checker import Checker
from perdure.sdk.serving.guard_advice import GuardAdvice, find_guards


class RunningCode(Enum):
    """How the code that is serving calls relates to the checked code."""

    SAME = "same"
    OTHER = "other"
    UNKNOWN = "unknown"  # no worker is connected, or the services are at an address


class DefinitionAdvice(msgspec.Struct, frozen=True):
    """How many invocations, schedules and unresolved failures use a definition."""

    target: str
    name: str
    is_current: bool
    invocations: int
    schedules: int
    failures: int
    can_go: bool
    text: str


class Leftovers(msgspec.Struct, frozen=True):
    """The advice on a program's guards and definitions."""

    guards: list[GuardAdvice]
    definitions: list[DefinitionAdvice]
    running_code: RunningCode


def find_leftovers(
    checker: Checker,
    coverage: Coverage,
    sources: Iterable[Path],
    running: RunningCode,
    failures: FailureCheck | None = None,
) -> Leftovers:
    """Returns advice on every guard and previous definition of a checked program."""
    failures = failures or FailureCheck(checker.app)
    replays = (each for each in checker.findings if each.unit != "stored value")
    is_complete = coverage.is_complete and all(each.severity == "warning" for each in replays)
    checker.guards.declare(find_guards(sources))
    # Any handler may reach a guard through a helper, whereas a definition belongs to one.
    checker.guards.add_failures(failures.checker.guards, failures.find_doubt())
    guards = checker.guards.advise(
        is_complete=is_complete, has_other_workers=running is RunningCode.OTHER
    )
    obstacle = ""
    if not is_complete:
        obstacle = "not every invocation was replayed"
    elif running is RunningCode.OTHER:
        obstacle = "another version is still running"
    return Leftovers(guards, [*_advise_on_definitions(checker, failures, obstacle)], running)


def find_running_code(
    app: App, version: str, deployments: list[Document], workers: list[Document]
) -> RunningCode:
    """Compares the checked code's version with those of the workers that serve its services."""
    serving = {each["id"] for each in find_serving(app, deployments)}
    versions = {each["version"] for each in workers if each["deployment"] in serving} - {""}
    if not versions:
        return RunningCode.UNKNOWN
    # A worker that serves only some of the services adds a suffix to its version.
    is_same = all(version in (each, each.rpartition("+")[0]) for each in versions)
    return RunningCode.SAME if is_same else RunningCode.OTHER


def _advise_on_definitions(
    checker: Checker, failures: FailureCheck, obstacle: str
) -> Iterator[DefinitionAdvice]:
    services = checker.app.services.values()
    handlers = {
        f"{each.service_name}/{each.name}": each
        for service in services
        for each in service.handlers.values()
        if each.previous_definitions
    }
    callers = _find_callers(checker, failures, handlers)
    for target, handler in handlers.items():
        doubt = obstacle or failures.find_doubt(target)
        for definition in (handler, *handler.previous_definitions):
            name, is_current = definition.function.__name__, definition is handler
            uses = _count_uses(checker, failures, target, definition)
            users = [f"{n:,} {unit}{'' if n == 1 else 's'}" for unit, n in uses.items()]
            subject = "the current definition" if is_current else name
            reason = f"{callers[definition]} may call it" if definition in callers else doubt
            if users or is_current:
                verdict = f"{' and '.join(users) or 'no invocations'} on {subject}"
            elif reason:
                verdict = f"no invocations on {name}, but keep it for now, because {reason}"
            else:
                verdict = f"{name} can be deleted"
            yield DefinitionAdvice(
                target=target,
                name=name,
                is_current=is_current,
                invocations=uses["invocation"],
                schedules=uses["schedule"],
                failures=uses[UNIT],
                can_go=not (users or is_current or reason),
                text=f"{target}: {verdict}.",
            )


def _count_uses(
    checker: Checker, failures: FailureCheck, target: str, definition: Definition
) -> Counter[str]:
    key = target, definition.definition_name
    return checker.definitions[key] + Counter({UNIT: failures.checker.definitions[key].total()})


def _find_callers(
    checker: Checker, failures: FailureCheck, handlers: dict[str, Definition]
) -> dict[Definition, str]:
    """Maps each previous signature that may yet be called to the name of a possible caller.

    Such calls lie beyond the end of the journals, so this searches the code for the handler's name.
    """
    needed = [
        each
        for target, handler in handlers.items()
        for each in handler.previous_definitions
        if _count_uses(checker, failures, target, each) or failures.find_doubt(target)
    ]
    callers = dict[Definition, str]()
    for caller in needed:
        codes = (code for code, _ in walk_with_helpers(caller.function))
        names = {name for code in codes for name in code.co_names + code.co_freevars}
        for handler in (each for each in handlers.values() if each.function.__name__ in names):
            for callee in handler.previous_definitions:
                if callee not in needed and declared_by(callee) != declared_by(handler):
                    callers[callee] = caller.definition_name
                    needed.append(callee)
    return callers

"""Works out from a check's replays when the parts of a ``changed()`` guard can be deleted.

A guard is removed in two deploys: first its old branch, and then the call itself.
"""

import ast
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from perdure.sdk.runtime.change_guards import GuardUse
from perdure.sdk.serving.check.remedies import quote


class GuardAdvice(msgspec.Struct, frozen=True):
    """What to do about the guards of one name.

    Attributes:
        invocations: How many invocations need the old branch or, once it is retired, the call.
        can_go: Whether that branch or call can be deleted.
        failures: How many unresolved failures need it in order to continue.
    """

    name: str
    location: str
    is_retired: bool
    invocations: int
    can_go: bool
    text: str
    failures: int = 0


class GuardTally:
    """Counts the invocations that depend on each name, across all handlers."""

    def __init__(self) -> None:
        self._locations: dict[str, str] = {}
        self._active: set[str] = set()  # at least one call with this name isn't retired
        self._old_branches = Counter[str]()
        self._markers = Counter[str]()
        self._failures: GuardTally | None = None
        self._failure_doubt = ""

    def declare(self, guards: Iterable[GuardUse]) -> None:
        """Adds guards that exist in the program, whether or not a replay reaches them."""
        for guard in guards:
            if guard.location:
                self._locations.setdefault(guard.name, guard.location)
            if not guard.is_retired:
                self._active.add(guard.name)

    def add(self, guards: tuple[GuardUse, ...]) -> None:
        """Adds the guards that one invocation has reached."""
        self.declare(guards)
        for guard in guards:
            self._old_branches[guard.name] += guard.took_old_branch
            self._markers[guard.name] += guard.is_recorded

    def add_failures(self, failures: "GuardTally", doubt: str) -> None:
        """Adds the tally of unresolved failures. ``doubt`` says why it is incomplete, if it is."""
        self._locations = failures._locations | self._locations
        self._active |= failures._active
        self._failures, self._failure_doubt = failures, doubt

    def advise(self, *, is_complete: bool, has_other_workers: bool) -> list[GuardAdvice]:
        """Returns advice for each name.

        Args:
            is_complete: Every unfinished invocation was replayed to the end of its journal.
            has_other_workers: Another version may be running, and adding such invocations.
        """
        obstacle = self._failure_doubt
        if not is_complete:
            obstacle = "not every invocation was replayed"
        elif has_other_workers:
            obstacle = "another version is still running"
        return [self._advise_on(name, obstacle) for name in sorted(self._locations)]

    def _advise_on(self, name: str, obstacle: str) -> GuardAdvice:
        location, is_retired = self._locations[name], name not in self._active
        count = self._count(name, is_retired)
        failures = self._failures._count(name, is_retired) if self._failures else 0
        part = "this call" if is_retired else "the old branch"
        uses = {"invocation": count, "unresolved failure": failures}
        if users := [f"{n:,} {unit}{'' if n == 1 else 's'}" for unit, n in uses.items() if n]:
            verb = "needs" if count + failures == 1 else "need"
            verdict = f"{' and '.join(users)} still {verb} {part}"
        elif obstacle:
            verdict = f"keep {part} for now, because {obstacle}"
        elif is_retired:
            verdict = "this call can be deleted"
        else:
            verdict = (
                "the old branch can be deleted. "
                f"Leave `changed({quote(name)}, retired=True)` in place of each call"
            )
        text = f"changed({quote(name)}) at {location}: {verdict}."
        return GuardAdvice(
            name, location, is_retired, count, not (users or obstacle), text, failures
        )

    def _count(self, name: str, is_retired: bool) -> int:
        return (self._markers if is_retired else self._old_branches)[name]


def find_guards(paths: Iterable[Path]) -> Iterator[GuardUse]:
    """Yields the calls of ``perdure.changed`` in source files, if their names are literals."""
    for path in paths:
        source = path.read_bytes()
        if b"changed" not in source or b"perdure" not in source:
            continue
        nodes = [*ast.walk(ast.parse(source))]
        spellings = {"perdure.changed"} | {
            alias.asname or "changed"
            for node in nodes
            if isinstance(node, ast.ImportFrom) and node.module == "perdure"
            for alias in node.names
            if alias.name in ("changed", "*")
        }
        for node in nodes:
            if isinstance(node, ast.Call) and ast.unparse(node.func) in spellings:
                keywords = {each.arg: each.value for each in node.keywords}
                name = node.args[0] if node.args else keywords.get("name")
                if isinstance(name, ast.Constant):
                    retired = keywords.get("retired")
                    is_retired = isinstance(retired, ast.Constant) and bool(retired.value)
                    yield GuardUse(str(name.value), f"{path.name}:{node.lineno}", is_retired)

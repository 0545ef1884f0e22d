"""The ledger: an external record of what the service did, which survives kills.

The interpreter appends one line per event, with a single write to a file opened with O_APPEND. A
line is ``kind name index value invocation``:

- ``ran``: a durable step was executed and is about to return ``value`` (a nonce);
- ``seen``: a handler got the recorded result of the step (again with every replay);
- ``wake``: an awakeable with id ``value`` waits to be resolved;
- ``end``: a program has completed.
"""

import os
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

OperationId = tuple[str, int]
"""Program name and number of the operation in it."""


@dataclass(frozen=True, slots=True)
class Line:
    kind: str
    name: str
    index: int
    value: str
    invocation: str

    @property
    def operation_id(self) -> OperationId:
        return self.name, self.index


class LedgerWriter:
    """Appends lines to the ledger; used by the interpreter."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644)

    def append(self, line: Line) -> None:
        text = f"{line.kind} {line.name} {line.index} {line.value} {line.invocation}\n".encode()
        written = os.write(self._fd, text)
        assert written == len(text), "a ledger line is one write"


class LedgerReader:
    """Reads a ledger while it is being written."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self._file = path.open("rb")
        self._incomplete = b""
        self.lines: list[Line] = []

    def read_new(self) -> list[Line]:
        """Returns the lines that were appended since the last call."""
        *whole, self._incomplete = (self._incomplete + self._file.read()).split(b"\n")
        new = [_parse(text.decode()) for text in whole]
        self.lines.extend(new)
        return new

    def close(self) -> None:
        self._file.close()


@dataclass(slots=True)
class StepFacts:
    """The recorded steps of a ledger, and the violations in it."""

    seen: dict[OperationId, str] = field(default_factory=dict[OperationId, str])
    violations: list[str] = field(default_factory=list[str])
    reruns: int = 0


def check_steps(lines: list[Line]) -> StepFacts:
    """Checks that recorded steps were never executed again, and never changed their value.

    A step may run several times before a handler has seen its result. A crash between execution and
    record makes that unavoidable.
    """
    facts = StepFacts()
    ran: dict[OperationId, set[str]] = defaultdict(set)
    owner: dict[str, str] = {}
    for line in lines:
        first = owner.setdefault(line.name, line.invocation)
        if first != line.invocation:
            facts.violations.append(
                f"{line.name} runs as two invocations: {first} and {line.invocation}"
            )
        match line.kind:
            case "ran":
                if line.operation_id in facts.seen:
                    facts.violations.append(f"{line} was executed after its result was recorded")
                facts.reruns += line.operation_id in ran
                ran[line.operation_id].add(line.value)
            case "seen":
                known = facts.seen.setdefault(line.operation_id, line.value)
                if known != line.value:
                    facts.violations.append(f"{line} was {known} before")
                if line.value not in ran[line.operation_id]:
                    facts.violations.append(f"{line} was never returned by the step")
            case _:
                pass
    return facts


def _parse(text: str) -> Line:
    kind, name, index, value, invocation = text.split(" ")
    return Line(kind, name, int(index), value, invocation)

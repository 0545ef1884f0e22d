"""Lines of the audit log, their chain, and the check of it. Pure.

Each line is a JSON object. ``chain`` is the SHA-256 of the line before, so a line can't be changed,
removed or added without a trace in the next one. The end of the chain is published elsewhere.
"""

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from hashlib import sha256

import msgspec

_TEXT_MAX = 1024
_BEFORE_KEY = re.compile(r"^[^\s/]+/|key=")
_LABELS = re.compile(r"label=(\S*)")
_AFTER_VALUE = re.compile(r"[\s/,]|$")
# Lines that record the deletion of old ones. Their subject is the number of the last deleted line.
DELETED = "delete_audit_lines"
# Lines that record a redaction. Their subject is the digest of the redacted line.
REDACTED = "redact_audit_line"
ERASED_TEXT = "(erased)"
SHOWN_VALUE_MAX = 200
"""Longer values of a request's fields are cut off in the subject."""
PENDING_FILE = "pending-audit"
"""In the data directory: an ``AuditedRequest`` that is recorded at the node's next start."""
REJECTED = "refused"
"""Stands for the operation of a refused request, whose subject is the code of the error."""


class AuditedRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A caller's name and address, what it asks for, and the subject of that.

    ``operation``: its id in the admin API.
    """

    caller: str
    source: str
    operation: str
    subject: str = ""


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """A moment that has a line of its own.

    ``outcome``: the HTTP status, once it is known. ``of``: the line that recorded the start.
    ``times``: how many events the line stands for.
    """

    at_ms: int
    audited: AuditedRequest
    outcome: int | None = None
    of: int | None = None
    times: int = 1


class Line(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename={"source": "from"}
):
    """A line of the log, as it is written. `was`: its digest before it was redacted."""

    at: str
    node: str
    seq: int
    who: str
    source: str = ""
    did: str
    on: str = ""
    outcome: int | None = None
    of: int | None = None
    times: int = 1
    chain: str
    was: str = ""


class Head(msgspec.Struct, frozen=True, kw_only=True):
    """The end of a log: the number of its last line, and that line's digest."""

    seq: int = 0
    digest: str = ""


class Sealed(msgspec.Struct, frozen=True):
    """A line, and the head of the log after it."""

    line: bytes
    head: Head


def seal(event: Event, node: str, head: Head) -> Sealed:
    """Returns the line that records an event after ``head``."""
    moment = datetime.fromtimestamp(event.at_ms / 1000, UTC).replace(tzinfo=None)
    audited = event.audited
    line = Line(
        at=f"{moment.isoformat(timespec='milliseconds')}Z",
        node=node,
        seq=head.seq + 1,
        who=_shorten(audited.caller),
        source=audited.source,
        did=audited.operation,
        on=_shorten(audited.subject),
        outcome=event.outcome,
        of=event.of,
        times=event.times,
        chain=head.digest,
    )
    data = msgspec.json.encode(line)
    return Sealed(data, Head(seq=line.seq, digest=digest_of(data)))


def digest_of(line: bytes) -> str:
    """Returns the digest of a line without its newline."""
    return sha256(line).hexdigest()


def shown_forms(values: Sequence[str]) -> frozenset[str]:
    """Returns object keys and label values in all the forms that they can have in a subject."""
    long = (value for value in values if len(value) > SHOWN_VALUE_MAX)
    return frozenset({*values, *(f"{value[:SHOWN_VALUE_MAX]}…" for value in long)})


def redact(data: bytes, erased: frozenset[str]) -> bytes:
    """Returns a line without erased values. It keeps its original digest for the chain."""
    try:
        line = msgspec.json.decode(data, type=Line)
    except msgspec.DecodeError:
        return data
    subject = _without(line.on, erased)
    if subject == line.on:
        return data
    was = line.was or digest_of(data)
    return msgspec.json.encode(msgspec.structs.replace(line, on=subject, was=was))


def _without(subject: str, erased: frozenset[str]) -> str:
    """Replaces erased values. A value may contain separators, so the longest match wins."""
    starts = {match.end() for match in _BEFORE_KEY.finditer(subject)}
    for labels in _LABELS.finditer(subject):
        starts.update(at + 1 for at in range(*labels.span(1)) if subject[at] == "=")
    if not starts:
        return subject
    ends = [match.start() for match in _AFTER_VALUE.finditer(subject)]
    kept, position = list[str](), 0
    for start in sorted(starts):
        matches = [end for end in ends if end > start >= position and subject[start:end] in erased]
        if matches:
            kept.append(subject[position:start])
            position = matches[-1]
    return ERASED_TEXT.join([*kept, subject[position:]])


def _shorten(text: str) -> str:
    return text if len(text) <= _TEXT_MAX else f"{text[:_TEXT_MAX]}…"


class Verifier:
    """Checks the lines of a log in their order."""

    def __init__(self, published: Head | None = None) -> None:
        """``published``: an earlier head of the same log, from another place."""
        self.count = 0
        self.first: int | None = None
        self.head = Head()
        self._faults: list[str] = []
        self._gaps: list[tuple[int, int]] = []
        self._deleted = 0
        self._redacted: dict[str, int] = {}  # by digest, until a later line confirms them
        self._published = published

    def add(self, data: bytes) -> None:
        """Checks the next line."""
        self.count += 1
        try:
            line = msgspec.json.decode(data, type=Line)
        except msgspec.DecodeError:
            self._faults.append(
                f"the line after line {self.head.seq} was changed: it is not valid JSON"
            )
            self.head = Head(seq=self.head.seq + 1)
            return
        if self.first is None:
            self.first = line.seq
        elif line.seq <= self.head.seq:
            self._faults.append(f"line {line.seq} comes after line {self.head.seq}: it was added")
            return
        elif line.seq > self.head.seq + 1:
            self._gaps.append((self.head.seq + 1, line.seq - 1))
        elif self.head.digest and line.chain != self.head.digest:
            self._faults.append(f"line {self.head.seq} was changed")
        if line.did == DELETED and line.on.isdecimal():
            self._deleted = int(line.on)
        if line.was:
            self._redacted[digest_of(data)] = line.seq
        elif line.did == REDACTED:
            self._redacted.pop(line.on, None)
        self.head = Head(seq=line.seq, digest=line.was or digest_of(data))
        if self._published is not None and line.seq == self._published.seq:
            if self.head != self._published:
                self._faults.append(f"line {line.seq} isn't the one that the node published")
            self._published = None

    def finish(self) -> list[str]:
        """Returns all faults, after the last line."""
        if self.first is not None:
            self._gaps.insert(0, (1, self.first - 1))
        if self._published is not None:
            self._gaps.append((self.head.seq + 1, self._published.seq))
        missing = [
            f"line {first} is missing" if first == last else f"lines {first} to {last} are missing"
            for first, last in self._gaps
            if first <= last and last > self._deleted
        ]
        return missing + self._faults + [f"line {n} was changed" for n in self._redacted.values()]

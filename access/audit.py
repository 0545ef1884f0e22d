"""The audit log's line format, hash chain and verification.

Each line is a JSON object. Its ``chain`` field holds the SHA-256 digest of the previous line, so
changing, removing or inserting a line breaks the chain. The last line lacks this protection,
because no line follows it. Its number and digest (the chain's *head*) are therefore also published
outside the log.
"""

import re
from collections.abc import Collection, Container
from datetime import UTC, datetime
from hashlib import sha256

import msgspec

from perdure.core.json_escaping import escape_json

_TEXT_MAX = 1024
_BEFORE_KEY = re.compile(r"^[^\s/]+/|key=")
_LABELS = re.compile(r"label=(\S*)")
_AFTER_VALUE = re.compile(r"[\s/,]|$")
# The operation that records the deletion of old lines. Its subject is the sequence number of the
# last deleted line.
DELETED = "delete_audit_lines"
# The operation that records a redaction. Its subject is the digest of the redacted line.
REDACTED = "redact_audit_line"
ERASED_TEXT = "(erased)"
SHOWN_VALUE_MAX = 200
"""The length to which a request's field values are truncated in the audit log."""
PENDING_FILE = "pending-audit"
"""A file in the data directory that holds an ``AuditedRequest`` to record at the next startup."""
MISSED_ERASURES_KEY = "audit/erasures/missed"
"""The register for erasures that some nodes have missed. Its prefix keeps it out of snapshots."""
REJECTED = "refused"
"""The operation recorded for a rejected request. Its subject is the error code."""


class AuditedRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What the audit log records about a request: who performed which operation, and on what."""

    caller: str
    # The client's address.
    source: str
    # The operation ID in the admin API.
    operation: str
    subject: str = ""


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """An event to be written as one line of the audit log."""

    at_ms: int
    audited: AuditedRequest
    # The HTTP status, once it is known.
    outcome: int | None = None
    # The sequence number of the line that recorded the start of the operation.
    of: int | None = None
    # The number of repeated events that were coalesced into this one.
    times: int = 1


class Line(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename={"source": "from"}
):
    """A line of the audit log. If the line has been redacted, `was` is its original digest."""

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
    """The head of a hash chain: the sequence number and digest of the last line."""

    seq: int = 0
    digest: str = ""


class Sealed(msgspec.Struct, frozen=True):
    """An encoded audit line, together with the new head of the hash chain."""

    line: bytes
    head: Head


def seal(event: Event, node: str, head: Head) -> Sealed:
    """Encodes an event as the line that follows ``head`` in the hash chain."""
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
    data = _encode(line)
    return Sealed(data, Head(seq=line.seq, digest=digest_of(data)))


def digest_of(line: bytes) -> str:
    """Returns the digest of a line, which must not include the trailing newline."""
    return sha256(line).hexdigest()


def shown_forms(values: Collection[str]) -> frozenset[str]:
    """Returns the strings to search for when redacting ``values`` from the audit log.

    Long values may have been truncated when they were logged, so the result includes their
    truncated forms as well as the values themselves.
    """
    long = (value for value in values if len(value) > SHOWN_VALUE_MAX)
    return frozenset({*values, *(f"{value[:SHOWN_VALUE_MAX]}…" for value in long)})


def redact(data: bytes, erased: Container[str]) -> bytes:
    """Returns a copy of an audit line with erased values masked.

    ``erased`` lists the object keys and label values to replace with "(erased)". A changed line
    keeps its original digest in the ``was`` field, so that the hash chain still verifies. The line
    is returned unchanged if nothing matches or parsing fails.
    """
    try:
        line = msgspec.json.decode(data, type=Line)
    except msgspec.DecodeError:
        return data
    subject = _without(line.on, erased)
    if subject == line.on:
        return data
    was = line.was or digest_of(data)
    return _encode(msgspec.structs.replace(line, on=subject, was=was))


def _without(subject: str, erased: Container[str]) -> str:
    """Returns ``subject`` with erased object keys and label values replaced by a placeholder.

    A value may itself contain separators, so the longest match at each position is replaced.
    """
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


def _encode(line: Line) -> bytes:
    return escape_json(msgspec.json.encode(line).decode()).encode()


def _shorten(text: str) -> str:
    return text if len(text) <= _TEXT_MAX else f"{text[:_TEXT_MAX]}…"


class Verifier:
    """Verifies the hash chain of an audit log, one line at a time."""

    def __init__(self, published: Head | None = None) -> None:
        self.count = 0
        self.first: int | None = None
        self.head = Head()
        self._faults: list[str] = []
        self._gaps: list[tuple[int, int]] = []
        self._deleted = 0
        # Maps the digest of each redacted line to its sequence number, until a later line confirms
        # the redaction.
        self._redacted: dict[str, int] = {}
        # A head that the node published earlier. The log must contain the matching line.
        self._published = published

    def add(self, data: bytes) -> None:
        """Checks the next line against the hash chain. ``finish`` reports any problems."""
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
                self._faults.append(
                    f"line {line.seq} doesn't match the digest that the node published"
                )
            self._published = None

    def finish(self) -> list[str]:
        """Returns all problems found. Call this after adding the last line."""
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

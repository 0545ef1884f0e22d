"""The chain of the audit log, and what its check finds."""

import msgspec
import pytest

from perdure.access.audit import (
    DELETED,
    AuditedRequest,
    Event,
    Head,
    Verifier,
    digest_of,
    seal,
)


def written(count: int) -> list[bytes]:
    lines, head = list[bytes](), Head()
    for number in range(count):
        audited = AuditedRequest(
            caller="key/shop",
            source="10.0.0.7",
            operation="kill_invocation",
            subject=f"inv_{number}",
        )
        sealed = seal(Event(at_ms=1_766_340_000_123, audited=audited, outcome=200), "a", head)
        lines.append(sealed.line)
        head = sealed.head
    return lines


def faults(lines: list[bytes], published: Head | None = None) -> list[str]:
    verifier = Verifier(published)
    for line in lines:
        verifier.add(line)
    return verifier.finish()


def test_line_names_the_deed_and_holds_the_digest_of_the_line_before() -> None:
    first, second = written(2)
    assert msgspec.json.decode(first) == {
        "at": "2025-12-21T18:00:00.123Z",
        "node": "a",
        "seq": 1,
        "who": "key/shop",
        "from": "10.0.0.7",
        "did": "kill_invocation",
        "on": "inv_0",
        "outcome": 200,
        "chain": "",
    }
    assert msgspec.json.decode(second)["chain"] == digest_of(first)


def test_whole_log_has_no_faults() -> None:
    lines = written(5)
    assert faults(lines) == []
    assert faults([]) == []
    assert faults(lines, Head(seq=3, digest=digest_of(lines[2]))) == []
    assert faults(lines, Head(seq=5, digest=digest_of(lines[4]))) == []


def test_changed_missing_and_cut_lines_are_found() -> None:
    lines = written(6)
    changed = [*lines]
    changed[2] = changed[2].replace(b"key/shop", b"key/other")
    assert faults(changed) == ["line 3 was changed"]
    assert faults([*lines[:2], b"{not json", *lines[3:]]) == [
        "the line after line 2 was changed: it is not valid JSON"
    ]
    assert faults([*lines[:1], *lines[3:]]) == ["lines 2 to 3 are missing"]
    assert faults(lines[1:]) == ["line 1 is missing"]
    assert faults([*lines[:3], lines[1], *lines[3:]]) == ["line 2 comes after line 3: it was added"]
    # The end is known from elsewhere.
    end = Head(seq=6, digest=digest_of(lines[5]))
    assert faults(lines[:4], end) == ["lines 5 to 6 are missing"]
    assert faults([], end) == ["lines 1 to 6 are missing"]
    changed = [*lines]
    changed[5] = changed[5].replace(b"key/shop", b"key/other")
    assert faults(changed) == []
    assert faults(changed, end) == ["line 6 doesn't match the digest that the node published"]


def test_deletion_of_old_lines_is_recorded() -> None:
    lines = written(4)
    head = Head(seq=4, digest=digest_of(lines[3]))
    audited = AuditedRequest(caller="node", source="", operation=DELETED, subject="2")
    lines.append(seal(Event(at_ms=0, audited=audited), "a", head).line)
    assert faults(lines) == []
    assert faults(lines[2:]) == []
    assert faults(lines[3:]) == ["lines 1 to 3 are missing"]


@pytest.mark.parametrize("text", ["\n", '"', "\x00", "é", "\u2028", "x" * 5000])
def test_text_of_callers_stays_on_one_line(text: str) -> None:
    audited = AuditedRequest(caller=text, source="", operation="kill_invocation", subject=text)
    line = seal(Event(at_ms=0, audited=audited), "a", Head()).line
    assert b"\n" not in line
    assert len(line) < 10_000
    assert msgspec.json.decode(line)["who"].startswith(text[:1000])

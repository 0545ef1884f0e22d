"""What a compatibility check reads and reports.

The server supplies the items, and the SDK's ``Checker`` tests a program against them. Both may be
sent between processes of different releases, so new fields need defaults.
"""

from typing import Any, Literal

import msgspec

from perdure.core.escaping import escape

Severity = Literal["error", "warning", "unchecked"]


class StoredJournal(msgspec.Struct, frozen=True, tag="journal"):
    """An unfinished invocation. If it hasn't begun, its journal contains only the input."""

    invocation: str
    service: str
    handler: str
    # The version of the service protocol.
    version: int
    frames: bytes
    # The invocation's current error, which isn't blamed on the new code.
    failure: str = ""
    has_begun: bool = True


class StoredState(msgspec.Struct, frozen=True, tag="state"):
    """One value in the state of an object or workflow."""

    service: str
    key: str
    name: str
    value: bytes


class StoredSchedule(msgspec.Struct, frozen=True, tag="schedule"):
    """The call that a schedule will make."""

    name: str
    # The target, written as in an ingress URL.
    call: str
    input: bytes
    # The input declaration of the client that created it. See ``input_declarations.py``.
    declaration: str = ""


Item = StoredJournal | StoredState | StoredSchedule


class StoredNames(msgspec.Struct, frozen=True, tag="names"):
    """The names in a sample of a service's state."""

    service: str
    names: list[str]


class RegisteredHandler(msgspec.Struct, frozen=True):
    """A handler's currently registered input, as reported by the admin API."""

    name: str
    # "none" if there is no input, and "*/*" if anything is allowed.
    input_description: str
    input_json_schema: Any = {}
    metadata: dict[str, str] = {}


class RegisteredService(msgspec.Struct, frozen=True, tag="service"):
    """A service's public interface, as reported by the admin API."""

    name: str
    ty: str
    handlers: list[RegisteredHandler]


Survey = StoredNames | RegisteredService
"""Facts about a whole service, which reveal problems that no single item does."""


class Finding(msgspec.Struct, kw_only=True):
    """A problem that a check has found, and the number of items that have it."""

    # The cause, such as "mismatch" or "state". Later releases may add others.
    kind: str
    severity: Severity
    # What `count` counts: "invocation", "stored value", "schedule" or "change".
    unit: str = "invocation"
    # The handler, as in "Shop/buy", or the state field, as in "Cart.items".
    target: str
    # Indented lines that compare what is stored with what the code does now.
    text: str
    # Advice that ends with code.
    remedy: str = ""
    # The ID of an invocation, the name of a schedule or the key of an object. May be empty.
    example: str = ""
    count: int = 1
    # The likely cause, if it is known.
    hint: str = ""
    # Findings with the same value describe the same problem, so their counts can be added.
    group: str = ""


def summarize(finding: Finding) -> str:
    """Returns one line with a finding's target, its impact and an example."""
    items = f"{finding.count:,} {finding.unit}{'' if finding.count == 1 else 's'}"
    example = finding.example and f", for example {finding.example}"
    return escape(f"{finding.target}: {items} {_describe_impact(finding)}{example}")


def describe(finding: Finding) -> str:
    """Formats a finding for the user. The text ends with the remedy."""
    advice = f"{finding.hint}\n{finding.remedy}".strip().splitlines()
    lines = [summarize(finding), *finding.text.split("\n"), *(f"  {line}" for line in advice)]
    return "\n".join(map(escape, lines))


def _describe_impact(finding: Finding) -> str:
    if finding.severity == "unchecked":
        return "could not be checked"
    match finding.kind:
        case "arguments" | "values":
            return "will keep recorded values that the new code computes differently"
        case "error class":
            return "may handle an error differently"
        case "fault":
            return "ran code that now pauses new invocations"
        case "pause":
            return "will pause"
        case "interface":
            return "would break existing callers"
        case "signal":
            return "may miss a signal"
        case "superseded":
            return "will go back to older code"
        case "state":
            return "can't be read"
        case "unused state":
            return "will be ignored"
    return "can't run" if finding.unit == "schedule" else "can't continue"

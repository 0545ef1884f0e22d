"""Validates invocation labels and deadlines, and encodes them for headers and metadata.

Labels are encoded as comma-separated ``name=value`` pairs with percent-encoded values. In an
update, an empty value removes the label.
"""

import re
from collections.abc import Iterable
from urllib.parse import quote, unquote

from perdure.core.limits import LABEL_NAME_CHARACTERS_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX

Labels = tuple[tuple[str, str], ...]
"""(name, value) pairs with unique names, sorted by name."""

LABELS_HEADER = "x-perdure-labels"
DEADLINE_HEADER = "x-perdure-deadline"
LABEL_METADATA = "perdure.label."
"""The prefix of the handler metadata key that stores a label's template."""
DEADLINE_METADATA = "perdure.deadline"
DEADLINE_MESSAGE = "canceled: deadline exceeded"
"""The error message for an invocation that has missed its deadline."""
APPLIED_HEADER = b"x-perdure-applied"
"""The response header that confirms that the server supports labels and deadlines."""

_NAME = re.compile(rf"[A-Za-z0-9_.-]{{1,{LABEL_NAME_CHARACTERS_MAX}}}")
_DATE = re.compile(r"[0-9]{4}-")


def is_absolute_deadline(text: str) -> bool:
    """Returns whether an ``x-perdure-deadline`` value is a timestamp rather than a duration."""
    return _DATE.match(text) is not None


def check_label(name: str, value: str = "") -> None:
    """Raises ``ValueError`` if a label's name or value is invalid."""
    if _NAME.fullmatch(name) is None:
        raise ValueError(
            f"{name[:80]!r} is not a valid label name: use up to {LABEL_NAME_CHARACTERS_MAX} "
            "letters, digits, '_', '.' and '-'"
        )
    if (size := len(value.encode())) > LABEL_VALUE_BYTES_MAX:
        raise ValueError(
            f"the value of label {name!r} is {size} bytes, which exceeds the limit of "
            f"{LABEL_VALUE_BYTES_MAX}"
        )


def check_label_count(labels: Labels) -> None:
    """Raises ``ValueError`` if there are more labels than an invocation may have."""
    if len(labels) > LABELS_MAX:
        raise ValueError(
            f"an invocation is limited to {LABELS_MAX} labels, including inherited ones, and this "
            f"one would have {len(labels)}"
        )


def merge_labels(labels: Labels, changes: Iterable[tuple[str, str]]) -> Labels:
    """Returns the labels with the changes applied. An empty value removes a label."""
    merged = dict(labels)
    merged.update(changes)
    return tuple(sorted(each for each in merged.items() if each[1]))


def format_labels(labels: Iterable[tuple[str, str]]) -> str:
    """Encodes labels as comma-separated ``name=value`` pairs."""
    return ",".join(f"{name}={quote(value, safe='/:@')}" for name, value in labels)


def parse_labels(text: str) -> Labels:
    """Parses text such as ``team=billing,user=a%20b`` into sorted (name, value) pairs.

    Pairs with an empty value are kept, because in an update they remove the label.

    Raises:
        ValueError: The text or one of its labels is invalid.
    """
    labels = dict[str, str]()
    for pair in filter(None, map(str.strip, text.split(","))):
        name, equals, value = pair.partition("=")
        if not equals:
            raise ValueError(f"{pair[:80]!r} is not a valid label: expected name=value")
        labels[name] = unquote(value, errors="strict")
        check_label(name, labels[name])
    return tuple(sorted(labels.items()))

"""Summarizes failed invocations by error, so that a dry run shows what failed and for whom."""

from collections.abc import Iterable, Iterator
from typing import cast

import msgspec

from perdure.cli.admin_client import Document
from perdure.cli.output import plain

# Longer lists would push the counts off the screen.
_ERRORS_MAX = 20
_EXAMPLES_MAX = 10
# A key can be thousands of characters long.
_TARGET_CHARACTERS_MAX = 120


class Failure(msgspec.Struct, frozen=True):
    """The parts of a listed invocation that the summary needs. A selection can be very large."""

    target: str
    handler: str
    labels: dict[str, str]
    message: str


def to_failure(row: Document) -> Failure:
    """Extracts a ``Failure`` from an invocation in an admin API response."""
    return Failure(
        target=str(row["target"]),
        handler=f"{row['service']}/{row['handler']}",
        labels=cast(dict[str, str], row.get("labels", {})),
        message=str(cast(Document, row.get("result", {})).get("message") or "no error message"),
    )


def summarize_errors(failures: Iterable[Failure]) -> Iterator[str]:
    """Yields the lines of a summary, with the most common error first.

    Messages are grouped if they have the same origin, or differ only in numbers and IDs.
    """
    from perdure.admin import error_patterns as patterns  # loads much of the engine

    by_cause: dict[str, list[Failure]] = {}
    for failure in failures:
        text = failure.message
        cause = patterns.find_origin(text) or patterns.find_step_origin(text)
        by_cause.setdefault(cause or patterns.pattern_of(text), []).append(failure)
    groups = sorted(by_cause.values(), key=len, reverse=True)
    for group in groups[:_ERRORS_MAX]:
        message = group[0].message
        kind = "the error" if all(each.message == message for each in group) else "errors like"
        yield f"{len(group)} with {kind}: {plain(patterns.beginning_of(message))}"
        yield from (f"  {_describe(each)}" for each in group[:_EXAMPLES_MAX])
        if len(group) > _EXAMPLES_MAX:
            yield f"  and {len(group) - _EXAMPLES_MAX} more"
    if rest := [failure for group in groups[_ERRORS_MAX:] for failure in group]:
        handlers = ", ".join(sorted({each.handler for each in rest}))
        yield f"{len(rest)} with other errors, in {plain(handlers)}"


def _describe(failure: Failure) -> str:
    target = failure.target
    if len(target) > _TARGET_CHARACTERS_MAX:
        target = f"{target[:_TARGET_CHARACTERS_MAX]}…"
    return plain("  ".join((target, *map("=".join, failure.labels.items()))))

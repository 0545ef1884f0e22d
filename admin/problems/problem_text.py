"""Builds a problem's text from spans, so that the web UI can add links without parsing it.

Only templates are interpreted. The values that fill them may be users' words, and stay as they are.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import groupby

from msgspec.structs import replace

from perdure.admin.problems.problem_types import (
    LISTED_MAX,
    Problem,
    ProblemAction,
    Severity,
    Spans,
    TextSpan,
)
from perdure.core.timestamps import format_time


def compose(template: str, *values: str | Spans) -> Spans:
    """Fills each ``{}`` in a template with a value. Backticks in the template enclose code."""
    spans, remaining = list[TextSpan](), iter(values)
    for index, section in enumerate(template.split("`")):
        kind = "code" if index % 2 else "text"
        first, *literals = section.split("{}") if values else [section]
        spans.append(TextSpan(kind, first))
        for literal in literals:
            value = next(remaining)
            spans += [TextSpan(kind, value)] if isinstance(value, str) else value
            spans.append(TextSpan(kind, literal))
    joined = (
        TextSpan(kind, "".join(span.text for span in group), name)
        for (kind, name), group in groupby(spans, lambda span: (span.kind, span.name))
    )
    return tuple(span for span in joined if span.text)


def link(kind: str, name: str, text: str = "") -> Spans:
    """Returns a link to the item called ``name``, which is also the default text."""
    return (TextSpan(kind, text or name, name),)


def link_target(target: str) -> Spans:
    """Links ``Service/handler`` or ``Service/key/handler`` to the handler."""
    return link("service", f"{target.partition('/')[0]}/{target.rpartition('/')[2]}", target)


def mismatch(handler: str, comparison: str) -> Spans:
    """Marks the comparison of a handler's code with a journal, which the overview leaves out."""
    return (TextSpan("mismatch", comparison, handler),)


def moment(at_ms: int) -> Spans:
    return (TextSpan("time", format_time(at_ms)),)


def list_spans(items: Iterable[str | Spans]) -> Spans:
    """Like ``list_names``, for items that may be links."""
    listed = [*items]
    shown, more = listed[:LISTED_MAX], len(listed) - LISTED_MAX
    return compose(", ".join(["{}"] * len(shown)) + f" and {more} more" * (more > 0), *shown)


def plain(spans: Spans) -> str:
    """Returns the text for a terminal."""
    return "".join(f"`{span.text}`" if span.kind == "code" else span.text for span in spans)


def linked_problem(
    severity: Severity,
    what: Spans,
    advice: Spans,
    page_advice: Spans = (),
    actions: Sequence[ProblemAction] = (),
) -> Problem:
    """Creates a problem. ``page_advice`` omits the commands that links and ``actions`` replace."""
    return Problem(
        severity,
        plain(what),
        plain(advice),
        what_spans=what,
        advice_spans=page_advice or advice,
        actions=tuple(actions),
    )


def reword(problem: Problem, edit: Callable[[str], str], suffix: str = "") -> Problem:
    """Edits a problem's description, except for its links, and appends ``suffix``."""
    if not problem.what_spans:
        return replace(problem, what=edit(problem.what) + suffix)
    edited = tuple(
        replace(span, text=edit(span.text)) if span.kind == "text" else span
        for span in problem.what_spans
    )
    spans = compose("{}{}", edited, suffix)
    return replace(problem, what=plain(spans), what_spans=spans)

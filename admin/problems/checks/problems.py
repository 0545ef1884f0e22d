"""Presents the findings of the background check as problems and metrics."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import get_args

from msgspec.structs import replace

from perdure.admin.problems.problem_text import compose, link, linked_problem, mismatch
from perdure.admin.problems.problem_types import Problem, Severity, Spans
from perdure.core.escaping import escape
from perdure.proto import check
from perdure.proto.check_exchange import CheckReport, describe_coverage

_LISTED_MAX = 10
_DETAILS = "run `perdure check PROGRAM` for details"
_REMEDY = "run `perdure check PROGRAM` to see how to fix the code, then deploy the fix or roll back"


def check_problems(report: CheckReport, name: str, stuck: Counter[str]) -> Iterator[Problem]:
    """Yields a warning for work that can't continue, and notes for the other findings.

    ``name`` is the name of the reporting node. ``stuck`` counts, by handler, the invocations that
    have already run into incompatible code, which another problem reports.
    """
    subject, coverage = f"version {report.version} of {report.program}", describe_coverage(report)
    if report.state == "failed":
        yield Problem(Severity.NOTE, f"{subject} on {name}: {coverage}", _DETAILS)
    findings = _without_stuck(report.findings, stuck)
    for finding in findings[:_LISTED_MAX]:
        facts = ", ".join(" ".join(line.split()) for line in finding.text.splitlines())
        is_error = finding.severity == "error"
        is_mismatch = is_error and finding.unit == "invocation"
        details = mismatch(finding.target, facts) if is_mismatch else facts
        yield linked_problem(
            Severity.WARNING if is_error else Severity.NOTE,
            compose("{}, with {}: {}", _summarize(finding), subject, details),
            compose("{} ({}: {})", compose(_REMEDY if is_error else _DETAILS), name, coverage),
        )
    if more := len(findings[_LISTED_MAX:]):
        yield Problem(Severity.NOTE, f"further findings for {subject} on {name}: {more}", _DETAILS)


def count_findings(reports: Iterable[CheckReport]) -> dict[tuple[str, str], int]:
    """Counts the flagged items by program and severity."""
    counts: dict[tuple[str, str], int] = {}
    for report in reports:
        for severity in get_args(check.Severity) if report.state != "off" else ():
            count = sum(each.count for each in report.findings if each.severity == severity)
            counts[report.program, severity] = counts.get((report.program, severity), 0) + count
    return counts


def _summarize(finding: check.Finding) -> Spans:
    """Returns ``check.summarize(finding)``, with links to its handler and its example."""
    if finding.unit not in ("invocation", "schedule"):
        return compose("{}", check.summarize(finding))
    impact = check.summarize(replace(finding, target="", example=""))
    summary = compose("{}{}", link("service", finding.target, escape(finding.target)), impact)
    if not finding.example:
        return summary
    example = link(finding.unit, finding.example, escape(finding.example))
    return compose("{}, for example {}", summary, example)


def _without_stuck(findings: list[check.Finding], stuck: Counter[str]) -> list[check.Finding]:
    """Omits the errors of handlers for which the check has found nothing new."""
    errors = [each for each in findings if (each.severity, each.unit) == ("error", "invocation")]
    flagged = Counter[str]()
    for each in errors:
        flagged[each.target] += each.count
    known = {each.group for each in errors if flagged[each.target] <= stuck[each.target]}
    return [each for each in findings if each.group not in known]

"""The messages of the background check: between a node and a worker, and to ``perdure reload``."""

from collections.abc import Iterable, Sequence
from typing import Literal, get_args

import msgspec
from msgspec.structs import replace

from perdure.proto.check import Finding, Item, Severity, StoredJournal, StoredSchedule, Survey

CHECK_MEDIA_TYPE = b"application/vnd.perdure.check+msgpack"
"""Marks a request to a worker's inspection endpoint as a ``CheckRequest``."""
ABORTED = "aborted"
"""The kind of a finding whose replay timed out or killed its process."""

CheckState = Literal["failed", "off", "sampling", "checking", "done"]


class CheckRequest(msgspec.Struct, frozen=True):
    """Asks a worker to check some items."""

    items: list[Item]
    # If set, the code on disk is checked instead of the worker's. It is loaded once for each value.
    trial: str = ""
    # Sent instead of items.
    survey: Survey | None = None


class CheckReply(msgspec.Struct, frozen=True, kw_only=True):
    """A worker's results for the first items of a request. The node sends the others again."""

    findings: list[Finding | None] = []
    # See `Checker.review`. None if the worker hasn't reviewed a survey.
    survey_findings: list[Finding | None] | None = None
    is_importing: bool = False
    cpu_s: float = 0
    # Why the worker can't check anything. The text can follow the word "because".
    refusal: str = ""
    # True if the refusal is no cause for concern.
    is_off: bool = False


class CheckReport(msgspec.Struct, frozen=True, kw_only=True):
    """The progress and findings of one version's compatibility check.

    - `state` is `sampling` until every handler, version and waiting place has been sampled, then
      `checking`, and finally `done`. If it is `off` or `failed`, `reason` explains why.
    - `invocations` counts the unfinished invocations that the version inherits in `partitions`, and
      `checked` how many of them have a result.
    - `stored_values` is the size of the sample of state.
    """

    deployment: str = ""
    program: str = ""
    version: str = ""
    state: CheckState = "sampling"
    reason: str = ""
    partitions: list[int] = []
    invocations: int = 0
    checked: int = 0
    stored_values: int = 0
    findings: list[Finding] = []

    @property
    def is_running(self) -> bool:
        return self.state in ("sampling", "checking")

    @property
    def has_errors(self) -> bool:
        return any(each.severity == "error" for each in self.findings)


def worker_reference(machine: str, pid_namespace: str, pid: int) -> str:
    """Identifies a worker by what its supervisor knows about it."""
    return f"{pid}/{pid_namespace}/{machine}"


def merge_checks(reports: Sequence[CheckReport]) -> CheckReport:
    """Combines several nodes' reports on one version. The least advanced one sets the state."""
    slowest = min(reports, key=lambda each: get_args(CheckState).index(each.state))
    return replace(
        max(reports, key=lambda each: each.deployment),  # a node may not know the version yet
        state=slowest.state,
        reason=slowest.reason,
        partitions=sorted({number for each in reports for number in each.partitions}),
        invocations=sum(each.invocations for each in reports),
        checked=sum(each.checked for each in reports),
        stored_values=sum(each.stored_values for each in reports),
        findings=merge_findings(finding for each in reports for finding in each.findings),
    )


def merge_findings(findings: Iterable[Finding]) -> list[Finding]:
    """Adds up the findings of each group, and returns the most important first."""
    groups: dict[str, Finding] = {}
    for finding in findings:
        groups.setdefault(finding.group, replace(finding, count=0)).count += finding.count
    severities = get_args(Severity)
    return sorted(groups.values(), key=lambda each: (severities.index(each.severity), -each.count))


def describe_coverage(report: CheckReport) -> str:
    """Returns a lowercase clause that states how much has been checked."""
    if report.state in ("off", "failed"):
        return f"the compatibility check couldn't run, because {report.reason}"
    total = f"{'at least ' * (report.state == 'sampling')}{report.invocations:,}"
    text = f"checked {report.checked:,} of {total} unfinished invocations"
    if report.stored_values:
        text += f" and a sample of {report.stored_values:,} stored values"
    if report.state == "checking":
        text += ", covering every handler, version and suspension point"
    return f"{text} ({report.reason})" if report.reason else text


def unchecked(item: Item, kind: str, reason: str) -> Finding:
    """Returns the finding for an item that never got a result from the checker."""
    unit, target, example = "stored value", "", ""
    if isinstance(item, StoredJournal):
        unit, target, example = "invocation", f"{item.service}/{item.handler}", item.invocation
    elif isinstance(item, StoredSchedule):
        unit, example = "schedule", item.name
    target = target or service_of(item)
    return Finding(
        kind=kind,
        severity="unchecked",
        unit=unit,
        target=target,
        text=f"  {reason}",
        remedy="Check it with `perdure check PROGRAM`.",
        example=example,
        group=f"{unit} {target} {reason}",
    )


def service_of(item: Item) -> str:
    return item.call.partition("/")[0] if isinstance(item, StoredSchedule) else item.service

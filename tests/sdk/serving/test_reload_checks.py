"""How long `perdure reload` waits for the check, and when `--check` lets it switch."""

from contextlib import nullcontext

import pytest

from perdure.core.processes.worker_process import WorkerFailed
from perdure.proto.check import Finding
from perdure.proto.check_exchange import CheckReport
from perdure.sdk.serving.reload_checks import require_compatible, wait_for_findings


class Server:
    """Takes a second to return the same report every time. It is also the clock."""

    def __init__(self, state: str, severity: str = "") -> None:
        findings = [Finding(kind="", severity=severity, target="Shop/buy", text="")]
        self.report, self.seconds = (
            CheckReport(state=state, findings=findings if severity else []),
            0,
        )

    def monotonic(self) -> float:
        return self.seconds

    def fetch(self, trial: str, timeout_s: float) -> CheckReport:
        self.seconds += 1
        return self.report


@pytest.mark.parametrize(
    ("state", "severity", "seconds"),
    [("done", "", 1), ("sampling", "", 10), ("checking", "", 10), ("checking", "error", 1)],
)
def test_reload_waits_for_at_most_ten_seconds(state: str, severity: str, seconds: int) -> None:
    server = Server(state, severity)
    assert wait_for_findings([server.fetch], server) == [server.report]
    assert server.seconds == seconds


@pytest.mark.parametrize(
    ("state", "severity", "seconds", "objection"),
    [
        ("done", "warning", 1, ""),
        ("checking", "", 10, ""),
        ("done", "error", 1, "incompatible"),
        ("done", "unchecked", 1, "incomplete"),
        ("off", "", 1, "incomplete"),
        ("failed", "", 1, "incomplete"),
        ("sampling", "", 60, "--timeout"),
    ],
)
def test_switch_needs_a_complete_sample_without_errors(state, severity, seconds, objection) -> None:
    server = Server(state, severity)
    with pytest.raises(WorkerFailed, match=objection) if objection else nullcontext():
        require_compatible([server.fetch], 60, as_json=False, clock=server)
    assert server.seconds == seconds

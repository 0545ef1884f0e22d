"""Defines fixtures, and prints how many entries agree, get a message, or differ silently."""

from collections import Counter

import pytest
from tests.integrations.differential.mcp_shop import serve_shop

pytest.register_assert_rewrite("tests.integrations.differential.harness")


@pytest.fixture
def shop():
    yield from serve_shop()


def pytest_terminal_summary(terminalreporter):
    counts = Counter(
        verdict
        for outcome in ("passed", "failed")
        for report in terminalreporter.stats.get(outcome, ())
        for name, verdict in report.user_properties
        if name == "differential"
    )
    if counts:
        summary = ", ".join(f"{each} {counts[each]}" for each in ("agrees", "message", "silent"))
        terminalreporter.write_line(f"differential entries: {summary}")

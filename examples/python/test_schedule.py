"""Tests for schedule.py."""

from datetime import time
from zoneinfo import ZoneInfo

from schedule import ZONE, DailyReport, send_report

from perdure.testing import Durable


def test_reports_come_daily_until_they_are_stopped(durable: Durable) -> None:
    times = list[str]()
    durable.stub(
        send_report, lambda _: times.append(f"{durable.now.astimezone(ZoneInfo(ZONE)):%H:%M}")
    )
    reports = DailyReport("ada@example.com")
    durable.start(reports.start, time(7, 30))
    durable.advance(days=3)
    durable.start(reports.start, time(18))
    durable.advance(days=2)
    assert times == ["07:30"] * 3 + ["18:00"] * 2
    durable.start(reports.stop)
    durable.advance(days=2)
    assert len(times) == 5

"""The warning that a handler's failures no longer fit in the archive."""

import pytest

from perdure.core.structured_logging import EventLogger
from perdure.node.partition.failure_log import FailureLog


def test_full_archive_is_reported_once_per_handler_and_day(monkeypatch: pytest.MonkeyPatch) -> None:
    warnings: list[dict[str, str]] = []
    monkeypatch.setattr(EventLogger, "warning", lambda _, event, **fields: warnings.append(fields))
    log = FailureLog()
    for handler, day in (("A/run", 1), ("A/run", 1), ("B/run", 1), ("A/run", 2)):
        log.add_unarchived(handler, day)
    assert [each["handler"] for each in warnings] == ["A/run", "B/run", "A/run"]
    assert "retention.failures" in warnings[0]["advice"]

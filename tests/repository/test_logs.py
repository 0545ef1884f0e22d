"""docs/logs.md lists exactly the events that the code logs, with their levels and fields."""

import ast
import re

from tests.support.log_events import Event, logged_events
from tests.support.syntax import nodes
from tools.repository import PACKAGES, ROOT

PAGE = ROOT / "docs" / "logs.md"

_NAME = re.compile(r"[a-z][a-z0-9_]*(\.[a-z][a-z0-9_]*)+")
_ROW = re.compile(r"^\| `([^`]+)` \| (\w+) \| ([^|]*)\| ([^|]+) \|$", re.MULTILINE)


def listed_events() -> list[Event]:
    """Returns the events that the page lists."""
    return [
        Event(event, level, tuple(sorted(re.findall(r"`(\w+)`", fields))))
        for event, level, fields, _ in _ROW.findall(PAGE.read_text())
    ]


def test_events_have_stable_dotted_names() -> None:
    found = list(logged_events())
    assert len(found) > 30
    for place, item in found:
        assert _NAME.fullmatch(item.event), f"{place}: {item.event}"
        assert "**" not in item.fields, place


def test_event_has_one_level_and_one_set_of_fields() -> None:
    first_uses: dict[str, Event] = {}
    for place, item in logged_events():
        assert first_uses.setdefault(item.event, item) == item, place


def test_page_lists_exactly_the_logged_events() -> None:
    rows = listed_events()
    assert len({row.event for row in rows}) == len(rows)
    assert {item for _, item in logged_events()} == set(rows)


def test_events_are_sorted() -> None:
    events = [row.event for row in listed_events()]
    assert events == sorted(events)


def test_loggers_are_named_log() -> None:
    """The other tests find events by this name."""
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            for item in nodes(path, if_contains=r"logger\("):
                if isinstance(item, ast.Assign) and isinstance(item.value, ast.Call):
                    function = ast.unparse(item.value.func)
                    if function in ("logger", "telemetry.logger"):
                        assert [ast.unparse(name) for name in item.targets] == ["log"], path

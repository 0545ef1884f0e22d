"""Routine failures don't push an older one off the overview."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.polling import wait_for
from tests.system.ui.conftest import PICTURES, Visitor
from tests.system.ui.running_program import RunningProgram

pytestmark = pytest.mark.slow

# Counting stops early, so that a test doesn't need 10,000 failures.
COUNTED = 130
LOWER_LIMIT = f"from perdure.core import limits\nlimits.OVERVIEW_FAILURES_MAX = {COUNTED}\n"


@pytest.fixture
def running(
    chromium: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[RunningProgram]:
    """A program with one failure of ``Office/phone``."""
    (tmp_path / "sitecustomize.py").write_text(LOWER_LIMIT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    running = RunningProgram(Path(__file__).with_name("incident.py"), tmp_path, "")
    running.shop.send("Office/phone/send", "busy")
    wait_for_failures(running, 1)
    yield running
    running.stop()


def wait_for_failures(running: RunningProgram, count: int) -> None:
    path = "perdure/invocations?limit=1000&result=unresolved"
    wait_for(lambda: len(running.admin("GET", path)["invocations"]), lambda found: found == count)


def fail_routinely(running: RunningProgram, count: int) -> None:
    """Makes ``Post/deliver`` fail, with twelve different errors."""
    for number in range(count):
        running.shop.send("Post/deliver/send", "no route" + " at all" * (number % 12))
    wait_for_failures(running, count + 1)


def test_each_handler_has_its_largest_group_first(
    visitor: Visitor, running: RunningProgram
) -> None:
    fail_routinely(running, 120)
    page = visitor.open("")
    page.get_by_role("heading", name="121 invocations have failed").wait_for()
    rows = page.get_by_role("table", name="Failed").locator("tbody tr")
    assert "Office/phone" in rows.nth(1).inner_text()
    page.screenshot(path=PICTURES / "older-failures.png", full_page=True)
    page = visitor.open("services/Post")
    page.get_by_role("link", name="120 failed", exact=True).wait_for()


def test_handler_beyond_the_count_links_to_its_failures(
    visitor: Visitor, running: RunningProgram
) -> None:
    fail_routinely(running, COUNTED + 10)
    page = visitor.open("")
    link = page.locator(".unchecked a")
    link.wait_for()
    assert link.all_inner_texts() == ["Office/phone"]
    page.get_by_role("heading", name=f"{COUNTED}+ invocations have failed").wait_for()
    page.get_by_text("Only invocations created since").wait_for()
    page.screenshot(path=PICTURES / "older-failures-unchecked.png", full_page=True)
    link.click()
    page.locator("table.invocations", has_text="busy").wait_for()
    page = visitor.open("services/Post")
    page.get_by_role("link", name=f"{COUNTED}+ failed").wait_for()
    page.get_by_role("row", name="weigh").get_by_role("link", name="? failed").wait_for()
    assert visitor.open("services/Office").wait_for_selector("[aria-label='1 failed']")

"""Programs whose processes connect by themselves, on the pages for deployments and the overview."""

from pathlib import Path

import pytest
from tests.sdk.connected_processes import connected
from tests.system.ui.conftest import Visitor
from tests.system.ui.running_shop import RunningShop

pytestmark = pytest.mark.slow

PROGRAM = """
from perdure import Service

ledger = Service("Ledger")

@ledger.handler
async def book(cents: int) -> int:
    return cents
"""


def test_processes_of_a_program_are_shown(
    visitor: Visitor, running: RunningShop, tmp_path: Path
) -> None:
    program = tmp_path / "ledger.py"
    program.write_text(PROGRAM)
    with connected(program, running.shop.url):
        id = running.admin("GET", "services/Ledger")["deployment_id"]
        running.admin("PATCH", "services/Ledger", {"public": False})
        page = visitor.open("services/Ledger")
        page.get_by_text("overrides code").wait_for()
        page.get_by_role("button", name="Reset").click()
        page.get_by_role("dialog").get_by_role("button", name="Reset").click()
        page.get_by_text("overrides code").wait_for(state="detached")
        assert running.admin("GET", "services/Ledger")["public"]
        _pause_and_resume(page, f"{running.url}/ui/")
        page = visitor.open(f"deployments/{id}")
        page.get_by_role("heading", name="ledger, version").wait_for()
        page.get_by_text("1 worker on").wait_for()
    try:
        page.get_by_text("No workers connected.").wait_for()
        page = visitor.open("")
        page.get_by_text("no worker for Ledger is connected").first.wait_for()
    finally:
        running.admin("DELETE", f"deployments/{id}?force=true")


def _pause_and_resume(page, ui: str) -> None:
    def confirm(action: str, next_action: str) -> None:
        page.goto(f"{ui}services/Ledger/book")
        page.get_by_role("button", name=action, exact=True).click()
        page.get_by_role("dialog").get_by_role("button", name=action).click()
        page.get_by_role("button", name=next_action, exact=True).wait_for()

    confirm("Pause", "Resume")
    for address, text in (("services", "book paused"), ("", "Ledger/book is paused")):
        page.goto(ui + address)
        page.get_by_text(text).first.wait_for()
    confirm("Resume", "Pause")
    page.goto(f"{ui}services")  # The service is about to be removed.

"""The attempts of steps, their stack traces and log lines, and crashes in the timeline."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from http.server import ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any

import pytest
from tests.support.child_process import ManagedProcess
from tests.support.command_line import PERDURE, run_perdure
from tests.support.polling import wait_for
from tests.support.server_process import ServerProcess
from tests.system.ui.conftest import DEADLINE_MS, PICTURES
from tests.system.ui.payload_decoder import Decoder

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

pytestmark = pytest.mark.slow

NOTE = "<img src=x onerror=alert(1)>\u202e" + "long" * 60
_LOG_LINES = {"PERDURE_FAILURE_LOG_LINES": "50"}


class Invoices:
    """A server and a worker, which tests may kill."""

    def __init__(self, folder: Path, decoder_url: str) -> None:
        settings = {**_LOG_LINES, "PERDURE_UI__DECODER_URL": decoder_url}
        self.server = ServerProcess(folder, verb="up", flags=["--json"], settings=settings)
        self.admin = self.server.admin_url
        self.server.start_and_read_line()
        program = str(Path(__file__).with_name("invoices.py"))
        command = [*PERDURE, "run", program, "--json", "--connect", self.server.ingress_url]
        self.worker = ManagedProcess("worker", command, folder / "worker.log", dict(_LOG_LINES))
        self.worker.start_and_read_line()

    def send(self, handler: str, argument: str) -> str:
        return self.server.call(f"Invoices/{handler}/send", argument)["invocationId"]

    def wait_until(self, id: str, condition: Callable[[Any], object]) -> Any:
        return wait_for(lambda: self.server.admin("GET", f"perdure/invocations/{id}"), condition)


def look(page: "Page", name: str) -> None:
    """Saves pictures in both themes and at a phone's width, where nothing may overflow."""
    for width, theme in ((1280, "light"), (1280, "dark"), (390, "light")):
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=theme)  # type: ignore[arg-type]
        page.screenshot(path=PICTURES / f"{name}-{width}-{theme}.png", full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth") <= width


@pytest.fixture(scope="module")
def invoices(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Invoices]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Decoder) as decoder:
        Thread(target=decoder.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{decoder.server_port}/decode"
        invoices = Invoices(tmp_path_factory.mktemp("invoices"), url)
        with invoices.server, invoices.worker:
            yield invoices
        decoder.shutdown()


@pytest.fixture
def page(browser: "Browser") -> "Iterator[Page]":
    errors: list[object] = []
    with browser.new_context(reduced_motion="reduce") as context:
        context.set_default_timeout(DEADLINE_MS)
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(error))
        yield page
    assert errors == []


def test_failed_step_shows_its_line_attempts_worker_and_logs(
    invoices: Invoices, page: "Page"
) -> None:
    id = invoices.send("issue", NOTE)
    invoices.wait_until(id, lambda invocation: "completed_at" in invocation)
    page.goto(f"{invoices.admin}/ui/invocations/{id}")
    failure = page.get_by_role("region", name="Failure")
    assert 'return invoice["total"]' in failure.locator(".trace-culprit").inner_text()
    assert "(pid " in failure.inner_text()
    assert "<img src=x onerror=alert(1)>⟨U+202E⟩" in failure.locator(".log-lines").inner_text()
    assert page.get_by_role("button", name="2 failed attempts").count() == 1
    page.get_by_role("button", name="14 failed attempts").click()
    attempts = page.get_by_role("list", name="Attempts")
    attempts.get_by_text("4 more attempts aren't shown").wait_for()
    assert page.locator(".trace-culprit").count() == 1  # only at the top of the page
    attempts.get_by_role("button", name="Attempt 1 failed").click()
    attempts.locator(".trace-culprit").wait_for()
    look(page, "failed-step")

    environment = {"PERDURE_ADMIN_URL": invoices.admin}
    described = run_perdure("invocations", "describe", id, environment=environment).stdout
    assert "Attempt 14 of step add_up failed" in described and "issuing an invoice" in described
    assert 'return invoice["total"]' in described and "\u202e" not in described


def test_crashes_break_the_bar_and_count_as_attempts(
    invoices: Invoices, page: "Page", tmp_path: Path
) -> None:
    id = invoices.send("archive", str(tmp_path / "flag"))

    def wait_for_step(is_expected: Callable[[int], bool]) -> int:
        """Waits until a worker has run the step for so long that the log shows it."""

        def is_logged(invocation: Any) -> bool:
            step = invocation.get("running_step", {})
            if "worker" not in step or not is_expected(step["worker"].get("pid")):
                return False
            return time.time() - datetime.fromisoformat(step["started_at"]).timestamp() > 1.5

        return int(invoices.wait_until(id, is_logged)["running_step"]["worker"]["pid"])

    first = wait_for_step(bool)
    os.kill(first, signal.SIGKILL)  # its supervisor replaces it
    wait_for_step(lambda pid: pid != first)
    invoices.server.kill()
    invoices.server.start_and_read_line()
    wait_for_step(bool)
    (tmp_path / "flag").touch()
    assert invoices.wait_until(id, lambda it: "completed_at" in it)["attempt_count"] == 3
    page.goto(f"{invoices.admin}/ui/invocations/{id}?step=attempts")
    page.get_by_text("the worker stopped or lost its connection").wait_for()
    page.get_by_text("the server stopped, or another node took over").wait_for()
    row = page.get_by_role("row").filter(has_text="interrupted 2 times")
    assert row.locator(".phase-interrupted").count() == 2
    look(page, "crashes")


def test_encrypted_failure_is_decoded_by_the_browser(invoices: Invoices, page: "Page") -> None:
    invoices.worker.kill()
    invoices.worker.environment["INVOICES_ARE_ENCRYPTED"] = "1"
    invoices.worker.start_and_read_line()
    id = invoices.send("issue", "a secret")
    invoices.wait_until(id, lambda invocation: "completed_at" in invocation)
    page.goto(f"{invoices.admin}/ui/invocations/{id}")
    failure = page.get_by_role("region", name="Failure")
    failure.get_by_text("[encrypted log lines]").wait_for()
    look(page, "encrypted-failure")
    failure.get_by_role("button", name="Decode").click()
    failure.get_by_text("adding up a secret").wait_for()
    failure.locator(".trace-culprit").wait_for()

"""An invocation's page: its timeline, and inspection by replay."""

import json
import re
from collections.abc import Iterator
from http.server import ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any

import pytest
from tests.system.ui.conftest import Visitor
from tests.system.ui.payload_decoder import Decoder
from tests.system.ui.running_program import INSPECT, RunningProgram
from tests.system.ui.running_shop import RunningShop

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Locator, Page

pytestmark = pytest.mark.slow

HOSTILE = "<img src=x onerror=alert(1)>\u202e" + "long" * 2000
ENCRYPTED_PROGRAM = """
from perdure import App, Service, step

class Backwards:
    def encode(self, content: bytes) -> bytes:
        return content[::-1]

    decode = encode

vault = Service("Vault")

@step
async def store(secret: str) -> None: ...

@vault.handler
async def keep() -> None:
    await store("swordfish")

app = App(vault, codec=Backwards())
"""


@pytest.fixture(scope="module")
def decoder_url() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Decoder) as decoder:
        Thread(target=decoder.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{decoder.server_port}/decode"
        decoder.shutdown()


@pytest.fixture(scope="module")
def running(
    chromium: str, decoder_url: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningShop]:
    program = Path(__file__).with_name("bookings.py")
    running = RunningProgram(program, tmp_path_factory.mktemp("bookings"), decoder_url)
    yield running
    running.stop()


@pytest.fixture
def vault(decoder_url: str, tmp_path: Path) -> Iterator[RunningShop]:
    program = tmp_path / "vault.py"
    program.write_text(ENCRYPTED_PROGRAM)
    vault = RunningProgram(program, tmp_path, decoder_url)
    yield vault
    vault.stop()


def _open(visitor: Visitor, id: str, heading: str, width: int = 1280) -> "Page":
    page = visitor.open(f"invocations/{id}", width)
    page.get_by_role("heading", level=1).filter(has_text=heading).wait_for()
    return page


def _inspections(page: "Page") -> list[str]:
    """Returns the query strings of the inspections that a page has requested."""
    return [url.partition("?")[2] for url in page.evaluate("asked") if "/inspect?" in url]


def _step(page: "Page", name: str) -> "Locator":
    return page.get_by_role("button", name=name, exact=True)


def _change_session(page: "Page", running: RunningShop, **changes: Any) -> None:
    session = running.admin("GET", "perdure/session") | changes
    page.route("**/perdure/session", lambda route: route.fulfill(json=session))
    page.reload()


def test_timeline_has_room_and_tells_steps_apart(visitor: Visitor, running: RunningShop) -> None:
    page = _open(visitor, running.shop.send("Trips/book/send", "ada"), "Failed after")
    _step(page, "charge, 1 failed attempt").wait_for()
    names = page.locator(".step-text").all_inner_texts()
    assert names[2:6] == ["#1 quote", "#3 quote", "reserve once", "note"]
    assert not re.search(r"\b0 ms", page.locator("main").inner_text())
    bars, subject = (page.locator(each).bounding_box() for each in ("th.bars", ".subject"))
    assert bars and subject and bars["width"] > subject["width"] / 5  # beside the details
    gap = page.locator(".timeline td:nth-child(4)").last.evaluate("""(cell) => {
      cell.replaceChildren(document.createElement("span"));
      cell.firstChild.textContent = "364 days 23 h";
      return cell.firstChild.getBoundingClientRect().left - cell.getBoundingClientRect().left;
    }""")
    assert gap >= 8  # between the start time and a long duration


def test_click_shows_the_failed_line_and_arguments(visitor: Visitor, running: RunningShop) -> None:
    id = running.shop.send("Trips/book/send", "ada")
    page = _open(visitor, id, "Failed after")
    _step(page, "charge, 1 failed attempt").click()
    page.get_by_role("button", name="Show arguments and source").wait_for()
    page.get_by_text(f"perdure debug {id} bookings.py").wait_for()
    assert _inspections(page) == []
    page.get_by_role("button", name=INSPECT).click()
    page.locator(".stack.failed [aria-current]", has_text="await charge(prices[0])").wait_for()
    page.locator(".call-row", has_text="(city='Rome', nights=3)").wait_for()
    page.locator(".call-row", has_text="bookings.py:").first.wait_for()
    page.locator(".arguments dd", has_text="{'cents': 18000}").wait_for()
    assert len(_inspections(page)) == 1
    page.get_by_role("button", name="Show in full").click()
    page.locator(".detail .json-number", has_text="18000").wait_for()


def test_values_are_text_and_fit_a_phone(visitor: Visitor, running: RunningShop) -> None:
    page = _open(visitor, running.shop.send("Trips/book/send", HOSTILE), "Failed after", 390)
    _step(page, "note").click()
    page.get_by_role("button", name="Show arguments and source").click()
    page.locator(".arguments dd", has_text="<img src=x").wait_for()
    page.locator(".call-row", has_text="<img src=x").wait_for()
    assert page.locator("main img").count() == 0
    assert "\u202e" not in page.locator("main").inner_text()
    assert page.evaluate("document.documentElement.scrollWidth") <= 390


def test_child_is_inspected_and_completed_from_its_parent(
    visitor: Visitor, running: RunningShop
) -> None:
    page = _open(visitor, running.shop.send("Trips/request/send", "bo"), "approved")
    page.get_by_text("Promise approved of Approval/bo/run").wait_for()
    page.get_by_role("button", name="call Approval/bo/run").click()
    child = page.get_by_role("region", name="Steps of Approval/bo/run")
    child.get_by_role("button", name=INSPECT).click()
    child.locator(".stack.waiting [aria-current]", has_text="# <b>nobody</b> answers").wait_for()
    page.get_by_role("button", name="Complete manually").click()
    dialog = page.get_by_role("dialog", name="Complete promise approved of Approval/bo/run")
    dialog.get_by_role("textbox").fill("true")
    dialog.get_by_role("button", name="Resolve").click()
    child.get_by_text("has moved on since this report").wait_for()
    page.get_by_role("heading", level=1).filter(has_text="Succeeded after").wait_for()
    assert len(_inspections(page)) == 1
    child.get_by_role("button", name="Refresh").click()
    child.locator(".stack").wait_for(state="detached")


def test_only_shown_entries_are_requested(visitor: Visitor, running: RunningShop) -> None:
    page = _open(visitor, running.shop.send("Trips/count/send", 130), "Succeeded after")
    page.reload()  # so that only the newest entries are loaded
    page.get_by_role("button", name=INSPECT).click()
    page.get_by_label("Find a step").fill("row 129")
    page.locator(".call-row", has_text="'row 129'").wait_for()
    page.get_by_role("button", name="Show older").click()
    page.get_by_label("Find a step").fill("#3 note")
    _step(page, "#3 note").click()
    page.get_by_role("button", name="Show arguments and source").click()
    page.locator(".arguments dd", has_text="'row 1'").wait_for()
    assert _inspections(page) == ["from=62&limit=200", "from=3&limit=200"]


def test_non_deterministic_calls_are_marked(visitor: Visitor, running: RunningShop) -> None:
    page = _open(visitor, running.shop.send("Trips/drift/send"), "Succeeded after")
    page.get_by_role("button", name=INSPECT).click()
    page.locator(".call-row", has_text=re.compile("arguments changed.*evening")).wait_for()
    page.locator(".call-row", has_text=re.compile("not in the journal.*Bergen")).wait_for()
    _step(page, "quote").click()
    page.locator(".detail [aria-current]", has_text='quote("Bergen", 1)').wait_for()


def test_encrypted_report_is_decoded(browser: "Browser", vault: RunningShop) -> None:
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(f"{vault.url}/ui/invocations/{vault.shop.send('Vault/keep/send')}")
        page.get_by_role("heading", name="Succeeded after").wait_for()
        page.get_by_role("button", name=INSPECT).click()
        page.get_by_text("The report is encrypted.").wait_for()
        assert "swordfish" not in page.content()
        page.get_by_role("button", name="Decode").click()
        page.locator(".call-row", has_text="secret='swordfish'").wait_for()
        page.get_by_role("button", name="Hide decoded values").click()
        page.locator(".call-row").wait_for(state="detached")
        _change_session(page, vault, decoder_url=None)
        page.get_by_role("button", name=INSPECT).click()
        page.get_by_role("link", name="set up a decoder").wait_for()


def test_obstacles_are_explained(visitor: Visitor, running: RunningShop) -> None:
    page = _open(visitor, running.shop.send("Trips/count/send", 1), "Succeeded after")
    busy = {"code": "busy", "message": "The worker is <busy>.", "next_step": "Run `it` later."}
    body = json.dumps({"unavailable": busy})
    page.route("**/inspect?*", lambda route: route.fulfill(body=body), times=1)
    page.get_by_role("button", name=INSPECT).click()
    page.get_by_text("The worker is <busy>. Run it later.").wait_for()
    page.get_by_role("button", name="Try again").click()
    page.locator(".call-row").wait_for()
    _change_session(page, running, may_inspect=False)
    page.get_by_text("requires the inspect permission").wait_for()
    assert page.get_by_role("button", name=INSPECT).is_disabled()


def test_move_to_new_code_is_shown(visitor: Visitor, running: RunningShop) -> None:
    id = running.shop.send("Trips/count/send", 1)
    page = _open(visitor, id, "Succeeded after")
    invocation = running.admin("GET", f"perdure/invocations/{id}")
    moved = {"from_deployment": "dp_old", "at": invocation["created_at"], "cause": "resume"}
    page.route(f"**/{id}?last=*", lambda route: route.fulfill(json=invocation | {"moved": moved}))
    page.reload()
    page.locator(".subject").get_by_text("moved to new code").wait_for()
    page.locator(".facts").get_by_text("resumed by an operator").wait_for()


def test_previous_definition_is_named(visitor: Visitor, running: RunningShop) -> None:
    page = _open(visitor, running.shop.send("Trips/count/send", "many"), "Succeeded after")
    page.locator(".facts").get_by_text("count_in_words").wait_for()
    page.get_by_role("button", name=INSPECT).click()
    page.get_by_text("It ran the previous definition count_in_words").wait_for()

"""A browser for the tests of the web UI: Chromium, driven by Playwright.

Both are optional (``make test-ui`` brings Playwright). Without them these tests are skipped.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from tests.system.ui.running_shop import RunningShop

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

PICTURES = Path(__file__).resolve().parents[3] / "build/ui"
# Chromium contacts no host but the one under test.
QUIET = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-default-apps",
    "--disable-domain-reliability",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
    "--no-pings",
)
RETURNS = {"to": "service://Reports/note", "handlers": ["Parcel/*"], "events": ["failed"]}
SUPPLIERS = {"to": "service://Reports/note", "verify": "none"}
DEADLINE_MS = 60_000
_PHONE_WIDTH = 500
_WATCH = """
window.violations = [];
document.addEventListener("securitypolicyviolation", (event) =>
  violations.push(`${event.violatedDirective}: ${event.blockedURI} ${event.sourceFile}`));
window.asked = [];
const load = window.fetch;
window.fetch = (target, options) => {
  asked.push(new URL(target, document.baseURI).href);
  return load(target, options);
};
"""


@pytest.fixture(scope="session")
def chromium() -> str:
    """The path of the browser."""
    pytest.importorskip("playwright.sync_api", reason="Playwright is missing: make test-ui")
    path = shutil.which("chromium") or shutil.which("chromium-browser")
    if path is None:
        pytest.skip("Chromium is not installed")
    return path


@pytest.fixture(scope="module")
def browser(chromium: str) -> "Iterator[Browser]":
    """A browser for the tests of a module.

    Its driver has an event loop in this thread, and tests elsewhere need one of their own.
    """
    from playwright.sync_api import sync_playwright

    with sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=chromium, args=list(QUIET))
        yield browser
        browser.close()


@pytest.fixture(scope="package")
def running(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningShop]:
    """A shop after a day of orders."""
    running = RunningShop(tmp_path_factory.mktemp("shop"))
    running.admin("PUT", "perdure/limits", {"pattern": "packers", "concurrency": 2})
    running.admin("PUT", "perdure/limits", {"pattern": "packers/*", "concurrency": 1})
    for number, hall in enumerate(("north", "north", "south", "south", "south")):
        path = f"restate/scope/packers/send/Parcel/late-{number}/pack?limit-key={hall}"
        running.shop.send(path, "anna")
    running.shop.send("Assistant/answer/send", "Where is my order?", "answer")
    stocktaking = {"call": "Imports/catalogue", "input": 3, "every": "1d"}
    running.admin("PUT", "perdure/schedules/stocktaking", stocktaking)
    running.admin("POST", "perdure/schedules/stocktaking/trigger", {})
    running.admin("PUT", "perdure/hooks/returns", RETURNS)
    running.admin("PUT", "perdure/webhooks/suppliers", SUPPLIERS)
    worker = {"url": f"{running.shop.url}/Archive/take"}  # no service has this name
    archive = {"type": "webhook", "pattern": "chat/*", "webhook": worker}
    running.admin("PUT", "perdure/stream-subscriptions/archive", archive)
    running.shop.put("perdure/streams/chat/42", ["Where is my order?", "On its way."])
    running.shop.day()
    yield running
    running.stop()


class Visitor:
    """Opens pages, and remembers everything that must not happen on them."""

    def __init__(self, contexts: dict[bool, Any], browser: "Browser", running: RunningShop) -> None:
        self._browser = browser
        self._running = running
        self._contexts = contexts
        self._pages: list[Page] = []
        self.faults: list[str] = []
        self.allows_failed_requests = False

    def open(self, path: str, width: int = 1280, theme: Any = "light") -> "Page":
        """Opens a page of the UI and waits for its heading."""
        is_phone = width < _PHONE_WIDTH
        if is_phone not in self._contexts:
            self._contexts[is_phone] = _context(self._browser, is_phone)
        page = self._contexts[is_phone].new_page()
        page.set_viewport_size({"width": width, "height": 780 if is_phone else 900})
        page.emulate_media(color_scheme=theme)
        self._pages.append(page)
        page.on("pageerror", lambda error: self.faults.append(f"{path}: {error}"))
        page.on("console", lambda line: self._on_console(path, line))
        page.on("request", lambda request: self._on_request(path, request.url))
        page.goto(f"{self._running.url}/ui/{path}")
        page.wait_for_selector("main h1")
        return page

    def close(self) -> None:
        """Closes all pages; fails if something happened that must not."""
        for page in self._pages:
            found = page.evaluate("window.violations")
            self.faults += [f"{page.url}: {violation}" for violation in found]
            page.close()
        assert self.faults == []

    def _on_console(self, path: str, line: Any) -> None:
        if self.allows_failed_requests and line.text.startswith("Failed to load resource"):
            return
        if line.type in ("error", "warning"):
            self.faults.append(f"{path}: {line.text} {line.location.get('url', '')}")

    def _on_request(self, path: str, url: str) -> None:
        if not url.startswith((self._running.url, "data:", "blob:")):
            self.faults.append(f"{path}: requests {url}")


def _context(browser: "Browser", is_phone: bool) -> Any:
    context = browser.new_context(
        is_mobile=is_phone,
        has_touch=is_phone,
        device_scale_factor=2 if is_phone else 1,
        reduced_motion="reduce",  # animations keep a processor busy, and change pictures
    )
    context.set_default_timeout(DEADLINE_MS)
    context.add_init_script(_WATCH)
    return context


@pytest.fixture(scope="module")
def contexts(browser: "Browser") -> dict[bool, Any]:
    """Contexts for desktops and phones, which all tests of a module share with their caches."""
    return {}


@pytest.fixture
def visitor(
    contexts: dict[bool, Any], browser: "Browser", running: RunningShop
) -> Iterator[Visitor]:
    visitor = Visitor(contexts, browser, running)
    yield visitor
    visitor.close()

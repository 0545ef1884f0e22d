"""Makes the pictures of the manual from a running shop: ``python -m tests.system.ui.pictures``."""

import base64
import itertools
import shutil
import socket
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from playwright.sync_api import Browser, sync_playwright
from tests.system.ui.billing import MIGRATED_ACCOUNT
from tests.system.ui.conftest import PICTURES as SCREENSHOTS
from tests.system.ui.conftest import QUIET
from tests.system.ui.running_program import INSPECT, RunningProgram
from tests.system.ui.running_shop import RunningShop

FOLDER = Path(__file__).resolve().parents[3] / "docs/pictures"
# Name, address, width and height, theme. In braces: the name of an invocation.
PICTURES = (
    ("ui-overview", "", 1180, 1100, "light"),
    ("ui-why", "invocations/{order 4707}", 1440, 700, "light"),
    ("ui-deadlock", "invocations/{anna to ben}", 1440, 700, "dark"),
    ("ui-phone", "invocations/{order 4707}", 390, 780, "light"),
    ("ui-children", "invocations/{all accounts}", 1440, 800, "light"),
    ("ui-failure", "invocations/{one account}", 1440, 760, "light"),
    ("ui-inspect", "invocations/{one account}", 1440, 870, "light"),
)
_BILLING_PICTURES = ("ui-children", "ui-failure", "ui-inspect")
# Replaces this machine's name and paths with those of an imaginary server.
_ANONYMIZE = """([folder, host]) => {
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const text = texts.currentNode;
    text.data = text.data.replaceAll(folder, "/srv/shop").replaceAll("tests/system/ui/", "")
      .replaceAll(` on ${host}`, " on web-1");
  }
}"""
# The browser encodes WebP, so no library for pictures is needed.
_ENCODE = """async ([png, quality]) => {
  const response = await fetch(`data:image/png;base64,${png}`);
  const picture = await createImageBitmap(await response.blob());
  const { width, height } = picture;
  const canvas = Object.assign(document.createElement("canvas"), { width, height });
  canvas.getContext("2d").drawImage(picture, 0, 0);
  return canvas.toDataURL("image/webp", quality).split(",")[1];
}"""
_QUALITY = 0.82


def _take(browser: Browser, running: RunningShop, name: str, place: str, options: Any) -> bytes:
    """Returns a picture of a page as WebP, and saves a PNG copy for review."""
    page = browser.new_context(**options).new_page()
    page.goto(f"{running.url}/ui/{place.format_map(running.shop.sent)}")
    page.wait_for_selector("main h1")
    page.wait_for_function("() => !document.querySelector('.loading')")
    page.wait_for_timeout(1000)  # so that all parts have their data
    page.wait_for_function("() => !/still (searching|counting)/i.test(document.body.innerText)")
    if name == "ui-inspect":
        page.get_by_role("button", name=INSPECT).click()
        page.wait_for_selector(".call-line")
    page.evaluate(_ANONYMIZE, [str(Path(__file__).resolve().parent), socket.gethostname()])
    png = base64.b64encode(page.screenshot(path=SCREENSHOTS / f"{name}.png")).decode()
    page.goto("about:blank")
    webp: str = page.evaluate(_ENCODE, [png, _QUALITY])
    return base64.b64decode(webp)


def main(minutes: float) -> None:
    """Lets the shop sell for some minutes, and takes the pictures."""
    FOLDER.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as driver:
        running = RunningShop(Path(folder, "shop"))
        billing = RunningProgram(Path(__file__).with_name("billing.py"), Path(folder), "")
        billing.shop.send("Billing/bill/send", MIGRATED_ACCOUNT, "one account")
        billing.shop.send("Billing/bill_all/send", {"first": 1000, "count": 1000}, "all accounts")
        running.shop.day()
        for order in range(4730, 4742):  # failed jobs for the overview
            running.shop.send("Stock/kettle/reserve/send", {"order": str(order), "count": 5000})
        deadline = time.monotonic() + minutes * 60
        for number in itertools.count(5000):
            if time.monotonic() > deadline:
                break
            running.shop.order(number)
            time.sleep(0.3 + number * 7 % 11 / 10)
        browser = driver.chromium.launch(executable_path=shutil.which("chromium"), args=list(QUIET))
        for name, place, width, height, theme in PICTURES:
            options = {
                "viewport": {"width": width, "height": height},
                "color_scheme": theme,
                "is_mobile": width < 500,
            }
            node = billing if name in _BILLING_PICTURES else running
            webp = _take(browser, node, name, place, options)
            (FOLDER / f"{name}.webp").write_bytes(webp)
            print(f"{name}: {len(webp) // 1024} KiB")
        browser.close()
        running.stop()
        billing.stop()


if __name__ == "__main__":
    main(float(sys.argv[1]) if len(sys.argv) > 1 else 1)

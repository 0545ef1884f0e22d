"""Encrypted values, which the browser lets another service decode."""

from collections.abc import Iterator
from http.server import ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING

import pytest
from tests.system.ui.payload_decoder import Decoder
from tests.system.ui.running_shop import RunningShop

if TYPE_CHECKING:
    from playwright.sync_api import Browser

pytestmark = pytest.mark.slow


@pytest.fixture
def decoder_url() -> Iterator[str]:
    server = ThreadingHTTPServer(("127.0.0.1", 0), Decoder)
    Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_port}/decode"
    server.shutdown()
    server.server_close()


def test_values_are_decoded_by_the_browser(
    browser: "Browser", decoder_url: str, tmp_path: Path
) -> None:
    node = RunningShop(tmp_path, PERDURE_UI__DECODER_URL=decoder_url)
    try:
        state = {"object_key": "rosa", "new_state": {"note": '"terces"', "cents": "12"}}
        node.admin("POST", "services/Wallet/state", state)
        context = browser.new_context()
        page = context.new_page()
        page.goto(f"{node.url}/ui/objects/Wallet/rosa")
        page.locator(".json-string", has_text="terces").wait_for()
        page.get_by_role("button", name="Decode").first.click()
        page.locator(".json-string", has_text="secret").wait_for()
        page.locator(".json-number", has_text="21").wait_for()
        page.get_by_role("button", name="Raw").first.click()
        page.locator(".json-string", has_text="terces").wait_for()
        context.close()
    finally:
        node.stop()

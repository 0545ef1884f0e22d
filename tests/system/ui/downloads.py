"""Files that the web UI saves."""

from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page


def download(page: "Page", button: "Locator") -> Path:
    """Clicks a button, and returns the file that it downloads."""
    with page.expect_download() as started:
        button.click()
    return started.value.path()

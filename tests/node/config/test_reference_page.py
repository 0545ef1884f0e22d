"""docs/configuration.md matches the settings' definitions."""

from pathlib import Path

from tools.configuration_reference import text

from perdure.node.config.model import settings

PAGE = Path(__file__).resolve().parents[3] / "docs" / "configuration.md"


def test_page_is_up_to_date() -> None:
    assert PAGE.read_text() == text(), "make generate"


def test_page_has_every_setting() -> None:
    page = PAGE.read_text()
    for setting in settings():
        assert f"### `{setting.key}`\n\n{setting.meaning}\n" in page
        assert f"`{setting.variable}`" in page

"""Each error code has one class, one page and one row of the index."""

import re

import pytest
from tests.support.syntax import outline, python_files
from tools import error_index
from tools.repository import ROOT, SOURCES

from perdure.core.errors import PerdureError, catalogue

PAGES = ROOT / "docs" / "errors"
CODES = sorted(catalogue())
_CODE = re.compile(r"[A-Z]{2,5}[0-9]{4}")
# A page of this length fits on one screen, so its remedy is easy to find without a heading.
_WORDS_WITHOUT_HEADING_MAX = 200


def test_each_code_has_one_page() -> None:
    pages = {path.stem for path in PAGES.glob("*.md")} - {"README"}
    assert pages == set(CODES)


@pytest.mark.parametrize("code", CODES)
def test_code_is_well_formed(code: str) -> None:
    assert _CODE.fullmatch(code)
    kind = catalogue()[code]
    assert kind.title, f"{code} has no title"
    assert 400 <= kind.http_status <= 599


def test_codes_are_unique() -> None:
    kinds: list[type[PerdureError]] = [PerdureError]
    for kind in kinds:
        kinds.extend(kind.__subclasses__())
    own = [kind.code for kind in kinds if "code" in vars(kind)]
    assert sorted(own) == sorted(set(own))
    for kind in kinds:
        assert "code" in vars(kind), f"{kind.__name__} has no code of its own"


def test_errors_are_declared_in_core() -> None:
    names = {kind.__name__ for kind in catalogue().values()}
    for path in python_files(*sorted(set(SOURCES) - {"core"})):
        bases = outline(path).base_classes & names
        assert not bases, f"{path}: subclasses of {min(bases)} belong in core/errors.py"


@pytest.mark.parametrize("code", CODES)
def test_page_has_title_and_sections(code: str) -> None:
    path = PAGES / f"{code}.md"
    text = path.read_text()
    title, opening, *_ = text.split("\n\n")
    assert title == f"# {code}: {catalogue()[code].title}"
    assert re.match(r"[A-Za-z`]", opening), f"{path.name}: start with a paragraph on the cause"
    if len(text.split()) > _WORDS_WITHOUT_HEADING_MAX:
        assert "\n## What to do\n" in text, f"{path.name}: a long page needs '## What to do'"
    for mentioned in _CODE.findall(text):
        assert mentioned in CODES, f"{path.name} mentions {mentioned}, which doesn't exist"


def test_index_lists_all_codes() -> None:
    index = (PAGES / "README.md").read_text()
    assert index == error_index.text(), "run `make generate`"
    for code, kind in catalogue().items():
        assert f"| [{code}]({code}.md) | {kind.title} |" in index


def test_error_text_begins_with_code() -> None:
    error = catalogue()["REQ0002"]("no such thing")
    assert str(error) == "[REQ0002] no such thing"
    assert error.message == "no such thing"

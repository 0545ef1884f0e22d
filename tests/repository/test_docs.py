"""Links in documents have targets, and the index lists all pages."""

import ast
import re
import subprocess
from functools import cache
from pathlib import Path

import pytest
from tools.repository import ROOT
from tools.website import llms_text

DOCS = ROOT / "docs"
MANUAL = [*DOCS.glob("*.md"), *DOCS.glob("python/*.md")]
_LINK = re.compile(r"\]\(([^)\s]+)\)")
_FENCED = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)


def _pages() -> list[str]:
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    # The links in a symlinked page are relative to the original.
    names = listed.stdout.splitlines()
    return [name for name in names if (ROOT / name).is_file() and not (ROOT / name).is_symlink()]


PAGES = _pages()


@cache
def _anchors(page: Path) -> set[str]:
    """Returns the anchors of a page's headings, as GitHub generates them."""
    headings = re.findall(r"^#+ (.*)$", _FENCED.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def _links(name: str) -> list[str]:
    return _LINK.findall(_FENCED.sub("", (ROOT / name).read_text()))


@pytest.mark.parametrize("name", PAGES)
def test_links_have_targets(name: str) -> None:
    for link in _links(name):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = ((ROOT / name).parent / path).resolve() if path else ROOT / name
        assert target.exists(), f"{name}: {link} has no target"
        assert not anchor or anchor in _anchors(target), f"{name}: {link} has no such heading"


def test_python_examples_parse() -> None:
    examples = [
        (name, body)
        for name in PAGES
        for language, body in _FENCED.findall((ROOT / name).read_text())
        if language == "python"
    ]
    assert examples
    for name, body in examples:
        ast.parse(body, filename=name)


def test_language_models_get_the_same_index() -> None:
    assert (DOCS / "llms.txt").read_text() == llms_text(""), "run `make generate`"


def test_index_lists_all_pages() -> None:
    linked = {link.partition("#")[0] for link in _links("docs/README.md")}
    pages = {page.relative_to(DOCS).as_posix() for page in MANUAL}
    missing = pages - linked - {"README.md", "CHANGELOG.md"}  # a symlink to ../CHANGELOG.md
    assert not missing, f"docs/README.md lacks {sorted(missing)}"

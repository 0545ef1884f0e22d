"""Each invariant that code or a page refers to is listed in cluster/DESIGN.md, and each is used."""

import re
from functools import cache

from tests.support.syntax import is_installed
from tools.repository import ROOT, SOURCES

FOLDERS = (*SOURCES, "tests", "tools", "bench", "examples", "deploy", "docs")
LIST = "cluster/DESIGN.md"

_REFERENCE = re.compile(r"\bI-(\d+)\b")
_ENTRY = re.compile(r"^- \*\*I-(\d+)\*\* (.+)$", re.MULTILINE)


@cache
def _texts() -> dict[str, str]:
    """Returns all modules and pages of the repository by name."""
    found = [*ROOT.glob("*.md")]
    for folder in FOLDERS:
        found += [*(ROOT / folder).rglob("*.py"), *(ROOT / folder).rglob("*.md")]
    return {
        path.relative_to(ROOT).as_posix(): path.read_text()
        for path in found
        if not is_installed(path)
    }


def _listed() -> list[int]:
    section = _texts()[LIST].partition("\n## Invariants\n")[2].partition("\n## ")[0]
    return [int(number) for number, _ in _ENTRY.findall(section)]


@cache
def _references(suffix: str) -> dict[int, str]:
    """Returns the numbers that files with this suffix refer to, each with one of the files."""
    return {
        int(number): name
        for name, text in _texts().items()
        if name.endswith(suffix) and "I-" in text
        for number in _REFERENCE.findall(text)
    }


def test_invariants_are_numbered_without_gaps() -> None:
    listed = _listed()
    assert listed == list(range(1, len(listed) + 1)) and listed


def test_referenced_invariants_are_listed() -> None:
    references = {**_references(".md"), **_references(".py")}
    missing = {number: name for number, name in references.items() if number not in _listed()}
    assert not missing, f"not in {LIST}: {missing}"


def test_listed_invariants_are_used_in_code_or_tests() -> None:
    unused = set(_listed()) - set(_references(".py"))
    assert not unused, f"no module or test refers to {sorted(unused)}: remove them from {LIST}"

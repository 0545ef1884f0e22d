"""Checks docstrings, comments, strings and pages for recurring grammatical errors.

Only outright errors belong here. Style and word choice are left to review (docs/STYLE.md).
"""

import ast
import io
import re
import tokenize
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

import pytest
from tests.rooms import ROOMS, ROOT, SOURCES
from tests.syntax import nodes


class Mistake(NamedTuple):
    """A recurring error, and what to write instead."""

    pattern: str
    correction: str


_VALID_AFTER_NO = (
    r"longer|more|less|fewer|better|worse|different|\w+er than|guarantee|substitute|use|problem"
)
MISTAKES = {
    "belongs into": Mistake(r"\bbelong(?:s|ed)? into\b", "belongs in"),
    "is no <noun>": Mistake(
        rf"\b(?<![Tt]here )(?:is|are) no (?!(?:{_VALID_AFTER_NO})\b)", "is not a <noun>"
    ),
    "anew": Mistake(r"\banew\b", "again, or from the start"),
    "a mail": Mistake(r"\b(?:[Aa] mail(?! (?:server|service|client))|mails(?!:))\b", "an email"),
    "also if": Mistake(r"\b(?<!and )(?<!but )[Aa]lso if\b", "even if"),
    "Else ...": Mistake(r"\bElse\b", "Otherwise, ..."),
    "for ever": Mistake(r"\bfor ever\b", "forever"),
}
_ANY_MISTAKE = re.compile("|".join(each.pattern for each in MISTAKES.values()))
_CONTEXT_CHARS = 40


def find_mistakes(texts: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yields the name of each mistake in the texts, with the surrounding words."""
    for wrapped in texts:
        text = " ".join(wrapped.split())
        for name, mistake in MISTAKES.items() if _ANY_MISTAKE.search(text) else ():
            for found in re.finditer(mistake.pattern, text):
                start = max(0, found.start() - _CONTEXT_CHARS)
                yield name, text[start : found.end() + _CONTEXT_CHARS]


def read_texts(path: Path) -> Iterator[str]:
    """Yields the prose of a module, or of a Markdown page without its code."""
    source = path.read_text()
    if path.suffix == ".md":
        yield re.sub(r"```.*?```|`[^`\n]+`", "<code>", source, flags=re.DOTALL)
        return
    # The syntax tree has the literal parts of f-strings on every Python version; tokens don't.
    for node in nodes(path):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value:
            yield node.value
    # Tokenizing is slow, so first check whether anything after a "#" looks like a mistake.
    if any(find_mistakes([" ".join(re.findall(r"#(.*)", source))])):
        yield from _comment_blocks(source)


def _comment_blocks(source: str) -> Iterator[str]:
    tokens = tokenize.generate_tokens(io.StringIO(source).readline)
    significant = (token for token in tokens if token.type != tokenize.NL)
    for kind, block in groupby(significant, lambda token: token.type):
        if kind == tokenize.COMMENT:
            yield " ".join(token.string.lstrip("#") for token in block)


def _files() -> list[Path]:
    modules = (path for each in SOURCES for path in (ROOT / each).rglob("*.py"))
    pages = (path for top in (*ROOMS, "docs", "deploy") for path in (ROOT / top).rglob("*.md"))
    found = {path.resolve() for path in (*modules, *pages, *ROOT.glob("*.md"))}
    return sorted(path for path in found if "_pb2" not in path.name)


def test_no_mistakes() -> None:
    found = [
        f"{path.relative_to(ROOT.resolve())}: {context} (write {MISTAKES[name].correction!r})"
        for path in _files()
        for name, context in find_mistakes(read_texts(path))
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("file", "content", "expected"),
    [
        ("a.py", 'x = f"{x!r} is no address"', ["is no <noun>"]),
        ("a.py", 'x = ("it belongs "\n f"into {x}")', ["belongs into"]),
        ("a.py", '"""Sends a mail."""', ["a mail"]),
        ("a.py", "# It runs, also\n# if it fails. Else it stops.", ["also if", "Else ..."]),
        ("a.py", "# If there\n# is no leader, it is no longer safe.\nanew = 1", []),
        ("a.md", "It starts anew, and waits for\never.", ["anew", "for ever"]),
        ("a.md", "Avoid `anew`.\n```\nanew\n```\nThere is no mail server.", []),
    ],
)
def test_mistakes_are_found(tmp_path: Path, file: str, content: str, expected: list[str]) -> None:
    path = tmp_path / file
    path.write_text(content)
    assert [name for name, _ in find_mistakes(read_texts(path))] == expected

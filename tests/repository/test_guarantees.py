"""The manual's guarantees and the checks that enforce them refer to each other."""

import re
from typing import NamedTuple

from tests.simulation.harness.product.families import INVARIANT_NAMES
from tests.simulation.harness.product.invariants import INVARIANTS
from tools.repository import ROOT

PAGE = ROOT / "docs" / "reliability.md"
_COMMENT = re.compile(r"<!--(.*?)-->", re.DOTALL)


class Guarantee(NamedTuple):
    """A guarantee as plain text, and the invariants and tests that its comment names."""

    text: str
    checks: list[str]


def _guarantees() -> list[Guarantee]:
    """Returns each list item and paragraph. The section on reads counts as a single guarantee."""
    sections = PAGE.read_text().partition("\n## How perdure is tested\n")[0].split("\n## ")[1:]
    blocks = []
    for section in sections:
        heading, _, body = section.partition("\n\n")
        blocks += [body] if heading == "Read consistency" else re.split(r"\n\n|\n(?=- )", body)
    return [_parse(block) for block in blocks if block.strip()]


def _parse(markdown: str) -> Guarantee:
    checks = " ".join(_COMMENT.findall(markdown)).replace(",", " ").split()
    text = re.sub(r"\]\(.*?\)|[\[*`]", "", _COMMENT.sub("", markdown))
    return Guarantee(" ".join(text.split()), checks)


def _is_test(check: str) -> bool:
    """Returns whether a test module, or a test function as in ``module::function``, exists."""
    module, _, function = check.partition("::")
    path = ROOT / module
    if not (path.match("test_*.py") and path.is_file()):
        return False
    return not function or f"def {function}(" in path.read_text()


def test_every_invariant_is_quoted_by_a_guarantee_that_names_it() -> None:
    texts = {check: each.text for each in _guarantees() for check in each.checks}
    missing = {
        name: invariant.sentence
        for name, invariant in INVARIANTS.items()
        if invariant.sentence not in texts.get(name, "")
    }
    assert not missing, f"copy these sentences to {PAGE.name}, followed by <!-- their-name -->"


def test_every_guarantee_names_a_check_that_exists() -> None:
    for text, checks in _guarantees():
        assert checks, f"no comment names the invariant or test that checks this: {text}"
        for check in checks:
            assert check in INVARIANT_NAMES or _is_test(check), f"{check} is no invariant or test"

"""The gate fails in both directions, says what to do, and skips where its figures don't apply."""

from pathlib import Path

import pytest
from tests.budgets.budget_file import BudgetFile

_CONTENT = """
[platform]
python = "2.7"
system = "linux-x86_64"

[call]
calls = 1000

[versions]
h2 = "4.2"
msgspec = "0.19"
"""
_VERSIONS = {"h2": "4.2", "msgspec": "0.19"}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "budgets.toml"
    path.write_text(_CONTENT)
    return path


@pytest.mark.parametrize(
    ("calls", "fails"), [(989, True), (990, False), (1010, False), (1011, True)]
)
def test_tolerance_is_one_percent(path: Path, calls: int, fails: bool) -> None:
    assert bool(BudgetFile(path).violations("call", {"calls": calls})) is fails


@pytest.mark.parametrize(("calls", "needs_changelog"), [(900, False), (1100, True)])
def test_only_an_increase_needs_the_changelog(
    path: Path, calls: int, needs_changelog: bool
) -> None:
    message = BudgetFile(path).explain("call", {"calls": calls}, _VERSIONS)

    assert "--rewrite" in message
    assert ("CHANGELOG.md" in message) is needs_changelog


def test_message_lists_the_versions_that_differ(path: Path) -> None:
    message = BudgetFile(path).explain("call", {"calls": 1100}, _VERSIONS | {"h2": "4.3"})

    assert "h2: 4.3 instead of 4.2" in message
    assert "msgspec" not in message


def test_rewrite_adds_a_missing_budget_and_keeps_the_others(path: Path) -> None:
    measured = {"calls": 1000, "syncs": 2}
    assert BudgetFile(path).violations("call", measured) == {"syncs": 2}

    BudgetFile(path).rewrite("call", {"syncs": 2}, _VERSIONS)

    assert not BudgetFile(path).violations("call", measured)


def test_another_python_is_a_reason_to_skip(path: Path) -> None:
    assert "Python 2.7" in BudgetFile(path).reason_to_skip()

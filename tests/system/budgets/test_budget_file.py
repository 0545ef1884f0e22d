"""Budgets are ceilings, and apply only to the platform on which they were measured."""

from pathlib import Path

import pytest
from tests.system.budgets.budget_file import BudgetFile

_CONTENT = """
[platform]
python = "2.7"
system = "linux-x86_64"

[call]
server_instructions = 1000
server_perdure_bytecode = 2000
worker_perdure_bytecode = 2000
log_bytes = 510
syncs = 40
rows = 100
"""


@pytest.fixture
def budgets(tmp_path: Path) -> BudgetFile:
    path = tmp_path / "budgets.toml"
    path.write_text(_CONTENT)
    return BudgetFile(path)


@pytest.mark.parametrize(
    ("name", "ceiling"),
    [
        ("server_instructions", 1050),
        ("server_perdure_bytecode", 2300),
        ("log_bytes", 535),
        ("syncs", 40),
        ("rows", 100),
    ],
)
def test_only_values_above_the_ceiling_fail(budgets: BudgetFile, name: str, ceiling: int) -> None:
    assert not budgets.violations("call", {name: 1})
    assert not budgets.violations("call", {name: ceiling})
    (message,) = budgets.violations("call", {name: ceiling + 1})
    assert f"call.{name}" in message
    assert str(ceiling) in message


def test_imports_of_the_worker_are_reported_without_failing(budgets: BudgetFile) -> None:
    measured = {"worker_perdure_bytecode": 3000}
    assert not budgets.violations("call", measured)
    assert "worker_perdure_bytecode = 3000  # +50.0%" in budgets.report("call", measured)


def test_measurement_without_a_baseline_fails(budgets: BudgetFile) -> None:
    assert budgets.violations("call", {"table_bytes": 1})
    assert budgets.violations("send", {"rows": 1})


def test_another_python_is_a_reason_to_skip(budgets: BudgetFile) -> None:
    assert "Python 2.7" in budgets.reason_to_skip()

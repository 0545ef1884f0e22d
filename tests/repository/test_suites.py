"""Every test belongs to exactly one stage of CI."""

import re
from itertools import combinations

import pytest
import yaml
from tests.simulation.harness import seeds
from tests.support.suites import Suite, may_contain, suite_of
from tools import pythons
from tools.repository import ROOT

_MARKERS = [each for size in range(4) for each in combinations(("slow", "long", "smoke"), size)]


def _stages() -> list[str]:
    return re.search(r"^STAGES=\((.*)\)$", (ROOT / ".ci/run").read_text(), re.MULTILINE)[1].split()


@pytest.mark.parametrize("suite", Suite)
def test_ci_runs_each_suite_once(suite: Suite) -> None:
    makefile = (ROOT / "Makefile").read_text()
    (recipe,) = re.findall(rf"^{suite}: .*##.*\n((?:\t.*\n)+)", makefile, re.MULTILINE)

    assert recipe.endswith(f" --suite {suite}\n")
    assert _stages().count(suite) == 1


def test_default_ci_run_includes_each_stage_once_except_the_longest() -> None:
    lists = re.findall(r"^ +run_stages ([a-z -]+)", (ROOT / ".ci/run").read_text(), re.MULTILINE)

    assert sorted([*" ".join(lists).split(), "test-slow", "test-variants"]) == sorted(_stages())


@pytest.mark.parametrize(
    "module",
    [
        "system/process/test_lost_disk",
        "system/process/test_cluster_restore",
        "system/process/test_growth",
        "repository/test_chart",
    ],
)
def test_default_ci_run_includes_the_essential_procedures(module: str) -> None:
    assert "mark.long" not in (ROOT / f"tests/{module}.py").read_text()


def test_sagas_are_tested_on_the_python_of_the_image() -> None:
    paths = pythons.default_tests()[pythons.image_version()]

    assert all((ROOT / path).exists() for path in paths)
    assert "tests/embed/test_sagas.py".startswith(paths)


def test_github_workflow_runs_the_same_stages() -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())

    assert workflow["jobs"]["stage"]["strategy"]["matrix"]["stage"] == _stages()


def test_slow_module_is_imported_by_make_test_only_for_its_smoke_tests() -> None:
    module, source = "tests/core/test_new.py", "pytestmark = pytest.mark.slow\n"

    assert may_contain(module, source, Suite.ALL)
    assert not may_contain(module, source, Suite.TEST)
    assert may_contain(module, source + "@pytest.mark.smoke", Suite.TEST)


def test_module_is_collected_by_the_suite_of_each_of_its_tests() -> None:
    modules = [path.relative_to(ROOT).as_posix() for path in (ROOT / "tests").rglob("test_*.py")]
    for module in (*modules, "tests/new_folder/test_new.py"):
        assert all(may_contain(module, "", suite_of(module, each)) for each in _MARKERS), module


@pytest.mark.parametrize("count", [0, 1, 32, 160])
@pytest.mark.parametrize("share", [1, 8, 50])
def test_batches_contain_each_seed_once(
    count: int, share: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SEED", raising=False)
    monkeypatch.setenv("SIM_SEEDS", str(count))
    chosen = seeds.chosen(share)
    batches = [batch.values[0] for batch in seeds.batches(chosen, 5)]

    assert chosen
    assert [seed for batch in batches for seed in batch] == list(chosen)


@pytest.mark.parametrize(("count", "expected"), [(1, 1), (4, 2), (160, 32)])
def test_default_ci_run_includes_a_share_of_the_seeds(count: int, expected: int) -> None:
    batches = [
        each for each in seeds.batches(range(count), 5) if pytest.mark.long not in each.marks
    ]

    assert [seed for batch in batches for seed in batch.values[0]] == list(range(expected))

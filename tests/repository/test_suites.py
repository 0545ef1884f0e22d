"""Every test belongs to exactly one stage of CI."""

from itertools import combinations

import pytest
from tests.simulation.harness import seeds
from tests.support.suites import Suite, may_contain, suite_of
from tools import pythons
from tools.repository import ROOT

_MARKERS = [each for size in range(4) for each in combinations(("slow", "long", "smoke"), size)]


def test_sagas_are_tested_on_the_python_of_the_image() -> None:
    paths = pythons.default_tests()[pythons.image_version()]

    assert all((ROOT / path).exists() for path in paths)
    assert "tests/features/test_sagas.py".startswith(paths)


@pytest.mark.parametrize(
    ("module", "markers", "suite"),
    [
        ("core", [], Suite.TEST),
        ("core", ["slow"], Suite.ALL),
        ("core", ["slow", "smoke"], Suite.TEST),
        ("sdk", ["slow", "long"], Suite.LONG_SDK),
        ("sdk", ["long", "essential"], Suite.ALL),
        ("ai", [], Suite.ALL),
        ("new_folder", ["long"], Suite.LONG_CLUSTER),
    ],
)
def test_suite_depends_on_folder_and_markers(module, markers, suite) -> None:
    assert suite_of(f"tests/{module}/test_new.py", markers) is suite


def test_slow_module_is_imported_by_make_test_only_for_its_smoke_tests() -> None:
    module, source = "tests/core/test_new.py", "pytestmark = pytest.mark.slow\n"

    assert may_contain(module, source, Suite.ALL)
    assert not may_contain(module, source, Suite.TEST)
    assert may_contain(module, source + "@pytest.mark.smoke", Suite.TEST)


def test_module_is_collected_by_the_suite_of_each_of_its_tests() -> None:
    modules = [path.relative_to(ROOT).as_posix() for path in (ROOT / "tests").rglob("test_*.py")]
    for module in (*modules, "tests/new_folder/test_new.py"):
        for markers in _MARKERS:
            source = "\n".join(f"@pytest.mark.{name}" for name in markers)
            assert may_contain(module, source, suite_of(module, markers)), module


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


@pytest.mark.parametrize(("count", "expected"), [(1, 1), (4, 2), (160, 10)])
def test_default_ci_run_includes_a_share_of_the_seeds(count: int, expected: int) -> None:
    batches = [
        each for each in seeds.batches(range(count), 5) if pytest.mark.long not in each.marks
    ]

    assert [seed for batch in batches for seed in batch.values[0]] == list(range(expected))

"""CI runs every test exactly once."""

import re
from itertools import combinations

import pytest
from tests.simulator import seeds
from tests.support.suites import Suite, may_contain, suite_of
from tools.repository import ROOT

_MARKERS = [each for size in range(4) for each in combinations(("slow", "long", "smoke"), size)]


@pytest.mark.parametrize("suite", Suite)
def test_ci_runs_each_suite_once(suite: Suite) -> None:
    makefile = (ROOT / "Makefile").read_text()
    (recipe,) = re.findall(rf"^{suite}: install.*\n((?:\t.*\n)+)", makefile, re.MULTILINE)

    assert recipe.endswith(f" --suite {suite}\n")
    assert (ROOT / ".ci/run").read_text().splitlines().count(f"make {suite}") == 1


def test_module_is_collected_by_the_suite_of_each_of_its_tests() -> None:
    modules = [path.relative_to(ROOT).as_posix() for path in (ROOT / "tests").rglob("test_*.py")]
    for module in (*modules, "tests/new_folder/test_new.py"):
        assert all(may_contain(module, suite_of(module, markers)) for markers in _MARKERS), module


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

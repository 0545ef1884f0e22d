"""Requests and startup cost what ``budgets.toml`` says, within 1%. See README.md."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import pytest
from tests.budgets.budget_file import BudgetFile
from tests.budgets.counted_node import Sample, counted_node
from tests.budgets.environment import create_environment, installed_versions
from tests.budgets.workloads import WORKLOADS

from perdure.storage.kv_store import read_rows

_BUDGETS = BudgetFile(Path(__file__).with_name("budgets.toml"))
_SKIP_REASON = _BUDGETS.reason_to_skip()
_SAMPLES_MIN = 30
_SAMPLES_MAX = 120

pytestmark = [
    pytest.mark.slow,
    pytest.mark.smoke,
    pytest.mark.skipif(_SKIP_REASON is not None, reason=str(_SKIP_REASON)),
]

Check = Callable[[str, Mapping[str, int]], None]


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return create_environment(tmp_path_factory.mktemp("environment"))


@pytest.fixture
def check(request: pytest.FixtureRequest) -> Check:
    """Compares measurements with a section of the budgets, or updates it with ``--rewrite``."""

    def check(section: str, measured: Mapping[str, int]) -> None:
        print(section, measured)  # for `pytest -s`
        assert all(measured.values()), f"the probe has missed something: {measured}"
        violations = _BUDGETS.violations(section, measured)
        if request.config.getoption("--rewrite"):
            # Budgets that still hold stay as they are, so that small increases can't add up.
            _BUDGETS.rewrite(section, violations, installed_versions())
        elif violations:
            pytest.fail(_BUDGETS.explain(section, violations, installed_versions()), pytrace=False)

    return check


def test_modules_imported_at_startup(python: Path, check: Check, tmp_path: Path) -> None:
    with counted_node(python, "no_steps", tmp_path) as node:
        node.send()  # postponing an import until the first request doesn't make the start faster
        modules = node.start_counting()
        node.stop()

    measured = {}
    for role, names in modules.items():
        packages = Counter(name.partition(".")[0] for name in names)
        del packages["tests"]
        del packages["unicodedata"]  # the compiler imports it, unless the bytecode is cached
        measured[f"{role}_perdure_modules"] = packages.pop("perdure")
        measured[f"{role}_other_modules"] = packages.total()
    check("startup", measured)


@pytest.mark.parametrize("workload", WORKLOADS)
def test_cost_of_a_request(workload: str, python: Path, check: Check, tmp_path: Path) -> None:
    with counted_node(python, workload, tmp_path) as node:
        node.start_counting()
        node.send()  # opens connections and fills caches
        samples = [node.sample() for _ in range(_SAMPLES_MIN)]
        # More samples can outvote a disturbance, but they can't hide a real change.
        while len(samples) < _SAMPLES_MAX and not _is_confirmed(workload, samples):
            samples.append(node.sample())
        tables = node.stop()

    costs = _typical_costs(samples)
    assert costs is not None, f"the counts aren't repeatable: {sorted(map(tuple, samples))}"
    check(workload, costs | _storage_per_request(tables, node.request_count))


def _is_confirmed(workload: str, samples: list[Sample]) -> bool:
    costs = _typical_costs(samples)
    return costs is not None and not _BUDGETS.violations(workload, costs)


def _typical_costs(samples: list[Sample]) -> dict[str, int] | None:
    """Returns the lowest common value of each count, or None if some count has none."""
    columns = dict(zip(Sample._fields, zip(*samples, strict=True), strict=True))
    # Records grow with their sequence numbers, so always use the same ones.
    columns["log_bytes"] = columns["log_bytes"][:_SAMPLES_MIN]
    costs = {name: _lowest_common(values) for name, values in columns.items()}
    return None if None in costs.values() else costs


def _lowest_common(values: Iterable[int]) -> int | None:
    """Returns the lowest value that occurs in at least a third of the samples.

    Occasional work adds to some samples. The minimum won't do either, because a few requests take
    a shortcut by chance.
    """
    counts = Counter(values)
    total = counts.total()
    return min((value for value, count in counts.items() if count * 3 >= total), default=None)


def _storage_per_request(folder: Path, request_count: int) -> dict[str, int]:
    """Counts rows, and the bytes of their keys and values, in tables that grow with requests."""
    sizes_by_table = defaultdict[int, list[int]](list)
    for key, value in read_rows(folder, b""):
        sizes_by_table[key[0]].append(len(key) + len(value))
    growing = [sizes for sizes in sizes_by_table.values() if len(sizes) >= request_count]
    return {
        "rows": round(sum(map(len, growing)) / request_count),
        "table_bytes": round(sum(map(sum, growing)) / request_count),
    }

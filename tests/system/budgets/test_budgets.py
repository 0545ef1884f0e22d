"""The costs of requests and startup stay within their ceilings. See README.md."""

import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType

import pytest
from tests.system.budgets import probe
from tests.system.budgets.budget_file import BudgetFile
from tests.system.budgets.counted_node import CountedNode, Sample, counted_node
from tests.system.budgets.environment import create_environment
from tests.system.budgets.workloads import FAN_OUT_KEYS, PLAIN, WORKLOADS

from perdure.core.hashing import key_partition_key
from perdure.core.ids import partition_of

_BUDGETS = BudgetFile(Path(__file__).with_name("budgets.toml"))
_SKIP_REASON = _BUDGETS.reason_to_skip()
_SAMPLES = 9

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(_SKIP_REASON is not None, reason=str(_SKIP_REASON)),
]

Costs = Mapping[str, int]
Measure = Callable[[str], Mapping[str, Costs]]


@pytest.fixture(scope="module")
def measure(tmp_path_factory: pytest.TempPathFactory) -> Measure:
    """Measures all workloads of a program on one node, because starting it takes most of the time.

    The order is fixed, so the results don't depend on which tests are selected.
    """
    python = create_environment(tmp_path_factory.mktemp("environment"))

    @cache
    def measure(program: str) -> dict[str, Costs]:
        names = [name for name, workload in WORKLOADS.items() if workload.program == program]
        with counted_node(python, WORKLOADS[names[0]], tmp_path_factory.mktemp("node")) as node:
            node.start_counting()
            # Postponing an import until the first request doesn't make the start faster.
            node.send(names[0])
            modules = node.imported_modules()
            costs = {name: _request_costs(node, name) for name in names}
            node.stop()
        if program == PLAIN:
            costs["startup"] = _startup_costs(modules)
        return costs

    return measure


def test_bytecode_loaded_at_startup(measure: Measure) -> None:
    _check("startup", measure(PLAIN)["startup"])


@pytest.mark.parametrize("workload", WORKLOADS)
def test_cost_of_a_request(workload: str, measure: Measure) -> None:
    _check(workload, measure(WORKLOADS[workload].program)[workload])


def test_fan_out_reaches_every_partition() -> None:
    count = WORKLOADS["fan_out"].partition_count
    partitions = {partition_of(key_partition_key(key), count) for key in FAN_OUT_KEYS}
    assert len(partitions) == count > 1


def test_probe_counts_work_that_makes_no_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    def loop(iterations: int) -> None:
        for _ in range(iterations):
            pass

    counters = Counter({probe.IS_SAMPLING: True})
    monkeypatch.setattr(probe, "_counters", counters)
    previous = sys.gettrace()
    sys.settrace(probe._trace_frame)
    try:
        loop(1000)
    finally:
        sys.settrace(previous)
    # Each iteration fetches a number, stores it and jumps back.
    assert counters[probe.INSTRUCTIONS] >= 3 * 1000


def _check(section: str, costs: Costs) -> None:
    assert all(costs.values()), f"the probe has missed something: {costs}"
    print(f"\n{_BUDGETS.report(section, costs)}")
    if violations := _BUDGETS.violations(section, costs):
        pytest.fail("\n".join([*violations, "See tests/system/budgets/README.md."]), pytrace=False)


def _request_costs(node: CountedNode, workload: str) -> Costs:
    before = node.table_sizes()
    node.send(workload)  # opens connections and fills caches
    samples = [node.sample(workload) for _ in range(_SAMPLES)]
    costs = dict(zip(Sample._fields, map(_typical, zip(*samples, strict=True)), strict=True))

    request_count, rows, size = _SAMPLES + 1, 0, 0
    for table, (rows_after, size_after) in node.table_sizes().items():
        rows_before, size_before = before.get(table, (0, 0))
        # Ignore tables that don't grow with the number of requests.
        if added := round((rows_after - rows_before) / request_count):
            rows += added
            size += size_after - size_before
    return costs | {"rows": rows, "table_bytes": round(size / request_count)}


def _typical(values: Sequence[int]) -> int:
    """Returns the lower quartile.

    A busy machine adds work to some samples. The minimum won't do, because a few requests take a
    shortcut by chance.
    """
    return sorted(values)[len(values) // 4]


def _startup_costs(modules: Mapping[str, Mapping[str, str]]) -> Costs:
    costs = Counter[str]()
    for role, paths in modules.items():
        for path, name in paths.items():
            package = name.partition(".")[0]
            if package != "tests":
                origin = "perdure" if package == "perdure" else "other"
                code = SourceFileLoader(name, path).get_code(name)
                costs[f"{role}_{origin}_bytecode"] += _bytecode_size(code)
    return dict(sorted(costs.items()))


def _bytecode_size(code: CodeType) -> int:
    """Counts only instructions, so that docstrings, names and file paths cost nothing."""
    nested = (each for each in code.co_consts if isinstance(each, CodeType))
    return len(code.co_code) + sum(map(_bytecode_size, nested))

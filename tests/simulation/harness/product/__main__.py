"""The command line of the whole-product simulator. See tests/simulation/harness/README.md."""

import argparse
import gc
import multiprocessing
import sys
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from msgspec.structs import replace
from tests.simulation.harness.product.backend import BackendFactory
from tests.simulation.harness.product.cluster import Cluster
from tests.simulation.harness.product.effects.continuing_checks import (
    CALLEES,
    CONTINUED,
    NOT_CONTINUED,
)
from tests.simulation.harness.product.families import (
    FAMILIES,
    INVARIANT_NAMES,
    generate,
    has_seed,
    simulate,
)
from tests.simulation.harness.product.shrinker import shrink
from tests.simulation.harness.product.simulation import CRASHED, OUT_OF_TIME
from tests.simulation.harness.product.single_node import SingleNode

BACKENDS: dict[str, BackendFactory] = {"node": SingleNode, "cluster": Cluster}
_PROGRESS_SEEDS = 500
_SEEDS_SHOWN = 8
_GC_THRESHOLD = 200_000  # allocations; more than a seed needs
_SEEDS_PER_FULL_COLLECTION = 100


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.harness.product", description=__doc__
    )
    parser.add_argument("--seeds", type=int, default=1000, help="how many seeds to run")
    parser.add_argument("--from", type=int, default=0, dest="first", help="the first seed")
    parser.add_argument("--jobs", type=int, default=1, help="how many processes to use")
    parser.add_argument("--only", type=int, metavar="SEED", help="show one seed in detail")
    parser.add_argument("--shrink", type=int, metavar="SEED", help="reduce a seed's failures")
    parser.add_argument("--invariant", help="shrink only the violation of this invariant")
    parser.add_argument("--backend", choices=BACKENDS, default="node")
    parser.add_argument("--family", choices=FAMILIES, help="run only this family")
    parser.add_argument("--fail-fast", action="store_true", help="stop at the first failing seed")
    arguments = parser.parse_args()
    family, backend = arguments.family, BACKENDS[arguments.backend]
    _tune_collector()
    if arguments.only is not None:
        return _show(arguments.only, family, backend)
    if arguments.shrink is not None:
        return _shrink(arguments.shrink, family, arguments.invariant, backend)
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    chosen = [seed for seed in seeds if has_seed(family, seed)]
    return _survey(chosen, family, arguments.jobs, backend, arguments.fail_fast)


def _tune_collector() -> None:
    gc.freeze()
    gc.set_threshold(_GC_THRESHOLD)


def _show(seed: int, family: str | None, backend: BackendFactory) -> int:
    scenario = generate(seed, family)
    report = simulate(scenario, seed, backend)
    print(*scenario.stories, replace(scenario, stories=()), report.ledger.format(), sep="\n\n")
    for name, evidence in report.violations.items():
        print(f"\nviolated: {name}", *evidence, sep="\n  ")
    return bool(report.violations)


def _shrink(seed: int, family: str | None, only: str | None, backend: BackendFactory) -> int:
    scenario = generate(seed, family)
    names = [name for name in simulate(scenario, seed, backend).violations if only in (None, name)]
    for name in names:
        small = shrink(
            scenario, lambda each, name=name: name in simulate(each, seed, backend).violations
        )
        report = simulate(small, seed, backend)
        print(
            report.ledger.format(),
            f"\nviolated: {name}\n  {report.violations[name][0]}\n",
            sep="\n",
        )
        print(f"def test_{name.replace('-', '_')}() -> None:")
        print(f"    scenario = {small!r}")
        print(f"    assert not simulate(scenario, seed={seed}).violations\n", flush=True)
    return bool(names)


def _run_seed(
    family: str | None, backend: BackendFactory, seed: int
) -> tuple[list[str], Counter[str], float]:
    started = time.process_time()
    # The previous seed's garbage is cheapest to collect now, while it is in the processor's cache.
    gc.collect(0 if gc.get_count()[1] < _SEEDS_PER_FULL_COLLECTION else 2)
    report = simulate(generate(seed, family), seed, backend)
    return [*report.violations], report.cases, time.process_time() - started


def _survey(
    seeds: list[int], family: str | None, jobs: int, backend: BackendFactory, fail_fast: bool
) -> int:
    failing, cases, cpu_s = defaultdict[str, list[int]](list), Counter[str](), 0.0
    # Other start methods can't find the functions of a package's __main__.
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("fork"), _tune_collector) as pool:
        results = pool.map(
            partial(_run_seed, family, backend), seeds, chunksize=1 if fail_fast else 10
        )
        for done, (seed, (violated, reached, seconds)) in enumerate(
            zip(seeds, results, strict=True), 1
        ):
            for name in violated:
                failing[name].append(seed)
                print(f"seed {seed} violates {name}", flush=True)
            if violated and fail_fast:
                pool.shutdown(cancel_futures=True)
                return 1
            cases += reached
            cpu_s += seconds
            if done % _PROGRESS_SEEDS == 0 or done == len(seeds):
                count = len(set().union(*failing.values()))
                print(
                    f"{done} seeds, {count} failing, {cpu_s / done:.3f} s of CPU each", flush=True
                )
    print(f"\n{'invariant':36}{'cases':>9}{'failing':>9}  seeds")
    for name in (*INVARIANT_NAMES, CRASHED, OUT_OF_TIME):
        failed = failing.get(name, [])
        shown = " ".join(map(str, failed[:_SEEDS_SHOWN]))
        if family is None or cases[name] or failed:
            print(f"{name:36}{cases[name]:9}{len(failed):9}  {shown}")
    if cases[CONTINUED] or cases[NOT_CONTINUED]:
        print(
            f"\n{cases[CONTINUED]} invocations continued from their failure, along with "
            f"{cases[CALLEES]} callees. {cases[NOT_CONTINUED]} couldn't continue."
        )
    return bool(failing)


if __name__ == "__main__":
    sys.exit(main())

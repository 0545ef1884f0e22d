"""Samples of resource usage, and the report of how each column grows."""

from itertools import chain, pairwise

from bench.footprint import Footprint

_PERIODS = 6

Sample = dict[str, float]
"""Values by column, always including ``minute``. A node that is down has no values."""


def footprint_columns(name: str, footprint: Footprint) -> Sample:
    return {
        f"{name} MB": footprint.memory_mb,
        f"{name} fds": footprint.descriptors,
        f"{name} threads": footprint.threads,
        f"{name} CPU s": footprint.cpu_s,
    }


def report_growth(samples: list[Sample]) -> None:
    """Prints each column's minimum in successive periods of the run, and its overall peak.

    Garbage and log records are released in bursts, so a fitted slope would depend on when the run
    ends. A leak raises the minimum in every period, whereas a cache levels off.
    """
    count = min(_PERIODS, len(samples))
    bounds = [len(samples) * number // count for number in range(count + 1)]
    periods = [samples[start:end] for start, end in pairwise(bounds)]
    print()
    _print_row("lowest from minute", [f"{each[0]['minute']:.1f}" for each in periods], "peak")
    for name in dict.fromkeys(name for sample in samples for name in sample if name != "minute"):
        values = [[sample[name] for sample in period if name in sample] for period in periods]
        lowest = [f"{min(each):.1f}" if each else "-" for each in values]
        _print_row(name, lowest, f"{max(chain(*values)):.1f}")


def _print_row(title: str, lowest: list[str], peak: str) -> None:
    print(f"{title:<28}", *(f"{cell:>9}" for cell in (*lowest, peak)))

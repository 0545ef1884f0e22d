"""Samples of resource usage, and the report of how fast each column grows."""

from statistics import linear_regression

from bench.footprint import Footprint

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
    """Prints ranges and slopes for the second half of a run, when caches have filled."""
    samples = samples[len(samples) // 2 :]
    title = f"minutes {samples[0]['minute']:.0f} to {samples[-1]['minute']:.0f}"
    print(f"\n{title:<28}{'lowest':>10}{'highest':>10}{'slope per hour':>16}")
    for name in dict.fromkeys(name for sample in samples for name in sample if name != "minute"):
        hours = [sample["minute"] / 60 for sample in samples if name in sample]
        values = [sample[name] for sample in samples if name in sample]
        slope = f"{linear_regression(hours, values).slope:+.1f}" if len(values) > 1 else "unknown"
        print(f"{name:<28}{min(values):10.1f}{max(values):10.1f}{slope:>16}")

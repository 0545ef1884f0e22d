"""Compares the thirds of a soak. After the first, which is a warm-up, nothing may grow."""

from collections.abc import Sequence

GROWTH_MAX = 0.05
# Expiry, trimming and the deletion of backups take up to ten minutes to reach a steady state.
JUDGED_MINUTES_MIN = 30
MARGINS = {
    "node-1 objects": 0,
    "node-1 malloc MB": 2,
    "node-1 server MB": 5,
    "node-1 metadata MB": 2,
    "node-1 server fds": 20,
    "node-1 metadata fds": 5,
    "node-1 server threads": 4,
    "node-1 tasks": 20,
    "node-1 files": 5,
    "node-1 WAL MB": 68,  # one file
    "log records": 5_000,
    "table rows MB": 0.5,
    "store MB": 5,
    "store objects": 50,
}
"""The columns that are judged, and the growth that each is allowed even if it exceeds 5%."""

# These columns depend on the timing of the faults. They have grown only if they no longer return to
# what was typical before. The log holds everything since the oldest retained set, so it is a
# sawtooth as high as its floor. Resident memory steps up after each higher peak (see heap.py).
_COMPARED_WITH_MEDIAN = ("log records", "node-1 server MB")

Sample = dict[str, float]
"""Values by column. Whatever a fault has made unreachable is missing, except for the totals."""
Row = dict[str, float | None]
"""The figures of one third, by name."""

# These only count up, as do the columns of CPU time. ``timed calls`` is an index into the load's
# latencies.
_TOTALS = ("minute", "clock", "calls", "timed calls")


def find_growth(samples: list[Sample], columns: Sequence[str]) -> list[str]:
    """Describes each column that has grown too much, or that couldn't be measured."""
    _, middle, last = split_thirds(samples)
    findings = []
    for name in columns:
        is_uneven = name in _COMPARED_WITH_MEDIAN
        before = _percentile(middle, name, 50) if is_uneven else _floor(middle, name)
        after = _floor(last, name)
        if before is None or after is None:
            findings.append(f"{name} couldn't be measured")
        elif after - before > max(before * GROWTH_MAX, MARGINS[name]):
            findings.append(f"{name} grew from {before:.1f} to {after:.1f}")
    return findings


def format_thirds(samples: list[Sample], latencies: Sequence[float]) -> str:
    """Returns a table with the rate, costs and latency of each third, and each column's floor."""
    names = dict.fromkeys(name for sample in samples for name in sample if not _is_total(name))
    thirds = [
        _performance(third, latencies) | {f"floor of {name}": _floor(third, name) for name in names}
        for third in split_thirds(samples)
    ]
    return format_table("all periods", thirds)


def format_table(title: str, thirds: Sequence[Row]) -> str:
    rows = [f"{title:<40}{'first':>11}{'middle':>11}{'last':>11}"]
    for name in dict.fromkeys(name for third in thirds for name in third):
        cells = ("-" if each.get(name) is None else f"{each[name]:.1f}" for each in thirds)
        rows.append(f"{name:<40}" + "".join(f"{cell:>11}" for cell in cells))
    return "\n".join(rows)


def describe_latencies(seconds: Sequence[float]) -> Row:
    if not (timed := sorted(seconds)):
        return {}
    return {
        "median latency, ms": timed[len(timed) // 2] * 1000,
        "90th percentile, ms": timed[len(timed) * 90 // 100] * 1000,
        "99th percentile, ms": timed[len(timed) * 99 // 100] * 1000,
        "longest call, ms": timed[-1] * 1000,
    }


def split_thirds(samples: list[Sample]) -> list[list[Sample]]:
    """Splits the samples. Neighbouring thirds share one, so that their totals add up."""
    last = len(samples) - 1
    return [samples[last * third // 3 : last * (third + 1) // 3 + 1] for third in range(3)]


def _is_total(name: str) -> bool:
    return name in _TOTALS or name.endswith(" CPU s")


def _floor(samples: list[Sample], name: str) -> float | None:
    """Returns a column's tenth percentile.

    Garbage and log records are released in bursts, so only a leak raises the low values. The very
    lowest would be misleading, because an outage drains the tables for a moment.
    """
    return _percentile(samples, name, 10)


def _percentile(samples: list[Sample], name: str, percent: int) -> float | None:
    values = sorted(sample[name] for sample in samples if name in sample)
    return values[len(values) * percent // 100] if values else None


def _performance(samples: list[Sample], latencies: Sequence[float]) -> Row:
    first, last = samples[0], samples[-1]
    added = {name: last[name] - first[name] for name in first if _is_total(name)}
    timed = latencies[int(first["timed calls"]) : int(last["timed calls"])]
    if not timed:
        return {}
    return {
        "calls per second": added["calls"] / added["minute"] / 60,
        **{
            f"{role} CPU per call, ms": added[f"{role} CPU s"] / added["calls"] * 1000
            for role in ("server", "worker")
            if f"{role} CPU s" in added
        },
        **describe_latencies(timed),
    }

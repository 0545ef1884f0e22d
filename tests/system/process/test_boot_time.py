"""The start after a crash is fast with many invocations on disk: 100,000 in ``make crash``."""

import asyncio
import os
from pathlib import Path

import pytest
from tests.system.process.boot_time import measure

_FULL_INVOCATIONS = 100_000
_SLICE_INVOCATIONS = 4_000
# Wall time until healthy and until the first result, on an idle machine; CPU time, on any.
_SECONDS_MAX = 2.0
_CPU_SECONDS_MAX = 4.0


@pytest.mark.long
def test_start_after_crash_is_fast(tmp_path: Path) -> None:
    is_full = "CRASH_KILLS" in os.environ
    statistics = asyncio.run(
        measure(tmp_path, _FULL_INVOCATIONS if is_full else _SLICE_INVOCATIONS)
    )
    print(statistics)
    assert statistics.cpu_seconds < _CPU_SECONDS_MAX, statistics
    if is_full:
        assert statistics.healthy_seconds < _SECONDS_MAX, statistics
        assert statistics.first_result_seconds < _SECONDS_MAX, statistics

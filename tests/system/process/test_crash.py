"""Random programs while processes are killed: a few kills in every run, more in ``make crash``.

``CRASH_KILLS`` sets the number of kills, ``CRASH_SEED`` the seed. A failure prints the command that
runs the same programs again.
"""

import asyncio
import os
import random
import sys
from pathlib import Path

import pytest
from tests.support.server_process import ServerProcess
from tests.system.process.crash import run_round
from tests.system.process.driver import RunOptions
from tests.system.process.dying_server import LOG_FAILPOINTS
from tests.system.process.log_failpoints import LogFailpoints

_SMOKE_KILLS = 4
_KILLS_PER_ROUND = 50
_DEFAULT_SEED = 20_261

# Passes of a failpoint at which the server is killed. The first few happen during a start.
_SLICE_PASSES = (1, 2, 3, 5, 8, 13, 34)
_ALL_PASSES = (*range(1, 33), 64, 128, 256)


def plan_rounds() -> list[RunOptions]:
    """Returns the options of all rounds. Some use HTTP/1.1 in request/response mode."""
    expected = os.environ.get("CRASH_KILLS")
    seed = int(os.environ.get("CRASH_SEED", "0"))
    if expected is None:
        seed = seed or _DEFAULT_SEED
        return [
            RunOptions(seed=seed, kills=_SMOKE_KILLS),
            RunOptions(seed=seed + 2, kills=8),
            RunOptions(seed=seed + 1, kills=12, use_http_11=True),
        ]
    seed = seed or random.SystemRandom().randrange(1, 1_000_000)
    count = max(1, -(-int(expected) // _KILLS_PER_ROUND))
    kills = -(-int(expected) // count)
    return [
        RunOptions(seed=seed + number, kills=kills, use_http_11=number % 4 == 3)
        for number in range(count)
    ]


def name_round(options: RunOptions) -> str:
    mode = "http1" if options.use_http_11 else "http2"
    return f"seed{options.seed}-{options.kills}kills-{mode}"


@pytest.mark.parametrize(
    "options",
    [
        pytest.param(
            options,
            marks=pytest.mark.long
            if options.kills > _SMOKE_KILLS
            else (pytest.mark.slow, pytest.mark.smoke),
            id=name_round(options),
        )
        for options in plan_rounds()
    ],
)
def test_random_programs_survive_kills(options: RunOptions, tmp_path: Path) -> None:
    statistics = asyncio.run(run_round(tmp_path, options, ServerProcess(tmp_path)))
    print(statistics)
    assert statistics.server_kills + statistics.service_kills >= options.kills
    assert statistics.programs > 0


@pytest.mark.long
def test_kills_at_log_failpoints_lose_nothing(tmp_path: Path) -> None:
    is_full = "CRASH_KILLS" in os.environ
    passes = _ALL_PASSES if is_full else _SLICE_PASSES
    server = ServerProcess(
        tmp_path, command=(sys.executable, "-m", "tests.system.process.dying_server")
    )
    options = RunOptions(seed=_DEFAULT_SEED, kills=0, clients=4)
    statistics = asyncio.run(
        run_round(tmp_path, options, server, lambda run: LogFailpoints(run, passes))
    )
    print(statistics)
    assert statistics.server_kills == len(passes) * len(LOG_FAILPOINTS)

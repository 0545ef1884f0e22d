"""Which crashes of workers count as a crash loop."""

import pytest

from perdure.node.workers.crash_loops import CRASH_LOOP_MS, CrashLoops, summarize_failure
from perdure.sdk.serving.program import describe_failure

PLACE = ("media-1", "dp_1")


def restart(loops: CrashLoops, times: int, pause_ms: int = 1_000) -> None:
    for number in range(times):
        loops.on_lost(str(number), PLACE)
        loops.on_connected(str(number + 1), PLACE, number * pause_ms)


def test_third_crash_in_a_row_is_reported_until_the_worker_stays_up() -> None:
    loops = CrashLoops()
    for at_ms in (0, 1_000, 2_000):
        assert loops.find(at_ms) == {}
        loops.on_exit("handlers-1", "web", f"crash at {at_ms}", at_ms)
    assert loops.find(1_999 + CRASH_LOOP_MS) == {"handlers-1 on web": "crash at 2000"}
    assert loops.find(2_000 + CRASH_LOOP_MS) == {}


def test_remote_worker_is_followed_through_its_replacements() -> None:
    loops = CrashLoops()
    restart(loops, 3)
    assert loops.find(3_000).keys() == {"on media-1"}


def test_rare_crashes_are_no_loop() -> None:
    loops = CrashLoops()
    restart(loops, 3, CRASH_LOOP_MS)
    assert loops.find(2 * CRASH_LOOP_MS) == {}


def test_workers_that_die_together_are_no_loop() -> None:
    loops = CrashLoops()
    for id in "abcd":
        loops.on_lost(id, PLACE)
    for id in "efgh":
        loops.on_connected(id, PLACE, 0)
    assert loops.find(0) == {}


def test_reconnecting_is_no_crash() -> None:
    loops = CrashLoops()
    for _ in range(5):
        loops.on_lost("a", PLACE)
        loops.on_connected("a", PLACE, 0)
    assert loops.find(0) == {}


@pytest.mark.parametrize(
    ("source", "summary"),
    [
        ("a b", "SyntaxError: invalid syntax (shop.py:1)"),
        ("raise ValueError('bad\\nsettings')", "ValueError: bad (shop.py:1)"),
        ("try: 1 / 0\nfinally: {}['URL']", "KeyError: 'URL' (shop.py:2)"),
    ],
)
def test_import_error_is_summarized_with_its_location(source: str, summary: str) -> None:
    with pytest.raises((SyntaxError, ValueError, KeyError)) as raised:
        exec(compile(source, "shop.py", "exec"))
    failure = f"shop.py can't be loaded:\n{describe_failure(raised.value)}"
    assert summarize_failure(failure) == f"shop.py can't be loaded: {summary}"

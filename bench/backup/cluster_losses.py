"""What a cluster loses with all its disks, and how long a new controller leaves it unprotected."""

import time
from collections.abc import Callable, Iterator

from bench.backup.cluster import Cluster
from bench.backup.losses import ROW_BYTES, Trial, describe_losses, interrupt_and_restore
from bench.backup.node import Row, Run
from bench.rounds import say

_TARGET_SECONDS = 5


def measure_lost_disks(run: Run) -> Iterator[Row]:
    trials = _run_trials(run, lambda _: None)
    yield describe_losses("Cluster, all disks lost under load", trials, _TARGET_SECONDS)


def measure_after_failover(run: Run) -> Iterator[Row]:
    def fail_over(cluster: Cluster) -> None:
        cluster.kill_controller()
        time.sleep(60 - _TARGET_SECONDS - 2)  # The load takes the rest of the minute.

    what = "Cluster, all disks lost 60 s after the controller"
    yield describe_losses(what, _run_trials(run, fail_over), _TARGET_SECONDS)


def measure_new_controller(run: Run) -> Iterator[Row]:
    """Measures the time from the controller's death until later calls can be restored."""
    with run.open(Cluster(run)) as cluster:
        cluster.start()
        cluster.wait_balanced()
        for tenth in range(10):
            cluster.fill(run.size(100), ROW_BYTES)
            say(f"  {(tenth + 1) * run.size(100):,} MB written")
        cluster.take_set()  # Otherwise, the new controller would upload all of it.
        cluster.fill(run.size(24), ROW_BYTES)
        cluster.wait_backed_up()
        killed_at = time.perf_counter()
        cluster.kill_controller()
        time.sleep(3)
        cluster.load(2, 4)
        cluster.wait_backed_up()
        measured = f"{time.perf_counter() - killed_at:.0f} s ({10 * run.size(100):,} MB of rows)"
        yield Row("Cluster, unprotected after the controller was killed", measured)


def _run_trials(run: Run, prepare: Callable[[Cluster], None]) -> list[Trial]:
    """Each trial destroys the cluster that the previous one has restored."""
    trials = list[Trial]()
    with run.open(Cluster(run)) as cluster:
        cluster.start()
        for _ in range(run.size(6)):
            cluster.wait_balanced()
            cluster.wait_backed_up()
            prepare(cluster)
            trials.append(interrupt_and_restore(cluster, cluster.kill, _TARGET_SECONDS))
    return trials

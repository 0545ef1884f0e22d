"""The workloads: what one run does with one system, and the figures that it measures.

A figure is named ``workload: description, unit``. Most workloads run one after the other on the
same started system. Those that leave many invocations behind, or kill the system, get one of their
own.
"""

import base64
import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from bench.client_load import Calls, drive
from bench.loadgen import Generator, Outcome
from bench.processes import BenchFailed
from bench.sizes import Sizes
from bench.systems.base import System
from bench.systems.queues import TaskQueue

Figures = dict[str, float]
_IDLE_SECONDS = 0.5
_DRAIN_SECONDS = 60.0


@dataclass(slots=True)
class Session:
    """A started system, the load generator, and the figures measured so far."""

    system: System
    generator: Generator
    sizes: Sizes
    figures: Figures = field(default_factory=dict[str, float])
    samples: dict[str, list[float]] = field(default_factory=dict[str, list[float]])
    """The quantiles 0 to 100 of each latency in ms, for the charts."""

    def load(
        self, path: str, argument: object, requests: int, clients: int, seconds_max: float
    ) -> Outcome:
        """Sends the requests, or fewer if time runs out."""
        return self.drive(Calls(self.system.port, path, argument, requests, clients, seconds_max))

    def drive(self, calls: Calls) -> Outcome:
        """Makes the calls through ``Client``. Raises BenchFailed if one of them fails."""
        outcome = self.generator.run(drive, calls)
        if outcome.failures or not outcome.latencies:
            raise BenchFailed(
                f"{self.system.name}: {outcome.failures} of {outcome.answered} calls to "
                f"{calls.path} failed: {outcome.statuses}"
            )
        return outcome

    def timed(self, path: str, argument: object, clients: int, seconds: float) -> Outcome:
        """Sends as many requests as the time allows."""
        return self.load(path, argument, 10**9, clients, seconds)


def run_start(session: Session) -> None:
    """Measures the time to the first result, and memory before and after a load."""
    system, figures = session.system, session.figures
    system.launch()
    system.prepare()
    figures["start: process to first result, s"] = system.wait_first_result()
    wait_idle(system)
    figures["start: memory idle, MB"] = system.memory_bytes() / 1e6
    processes = (*system.measured, *system.services)
    memory_bytes = sum(process.memory_bytes() for process in processes)
    figures["start: memory idle with the service, MB"] = memory_bytes / 1e6
    figures["start: processes"] = sum(len(process.tree()) for process in processes)
    for steps in (0, 3):
        clients = min(50, system.clients_max)
        session.timed("/Bench/steps", steps, clients, session.sizes.warm_seconds)
    wait_idle(system)
    figures["start: memory after load, MB"] = system.memory_bytes() / 1e6


def run_latency(session: Session) -> None:
    """Measures one client that calls handlers with more and more durable steps."""
    p50: dict[int, float] = {}
    for steps in session.sizes.steps:
        count = max(session.sizes.serial // (1 + steps // 4), session.sizes.serial_min)
        outcome = session.load(
            "/Bench/steps", steps, count, 1, seconds_max=session.sizes.serial_seconds
        )
        p50[steps] = outcome.quantile_ms(0.5)
        session.figures[f"latency: {steps} steps p50, ms"] = p50[steps]
        session.figures[f"latency: {steps} steps p99, ms"] = outcome.quantile_ms(0.99)
        session.samples[f"{steps} steps"] = [
            outcome.quantile_ms(share / 100) for share in range(101)
        ]
    few, many = min(p50), max(p50)
    session.figures["latency: each further step, ms"] = (p50[many] - p50[few]) / (many - few)


def run_throughput(session: Session) -> None:
    """Measures more and more clients."""
    for steps in (0, 3):
        for clients in session.sizes.clients:
            if clients <= session.system.clients_max:
                measure_load(session, steps, clients, session.sizes.load_seconds(clients))


def measure_load(session: Session, steps: int, clients: int, seconds: float) -> None:
    """Measures the throughput of some clients, and the CPU time per call if there are 50."""
    system, figures, load = session.system, session.figures, f"{steps} steps, {clients} clients"
    before, service_before = system.cpu_seconds(), system.service_cpu_seconds()
    outcome = session.timed("/Bench/steps", steps, clients, seconds)
    system_s = system.cpu_seconds() - before
    service_s = system.service_cpu_seconds() - service_before
    figures[f"throughput: {load}, /s"] = outcome.rate
    figures[f"throughput: {load} p99, ms"] = outcome.quantile_ms(0.99)
    if clients > 1:
        figures[f"generator: {load}, % of a core"] = 100 * outcome.cpu_s / outcome.seconds
        figures[f"service: {load}, % of a core"] = 100 * service_s / outcome.seconds
    if clients == 50:
        for scope, cpu_s in (
            ("client", outcome.cpu_s),
            ("system", system_s),
            ("service", service_s),
            ("system and service", system_s + service_s),
        ):
            figures[f"cpu: {steps} steps, {scope}, ms"] = cpu_s / outcome.answered * 1e3


def run_object(session: Session) -> None:
    """Measures calls that read and write state: all for one key, then spread over a thousand
    keys."""
    seconds = session.sizes.throughput_seconds
    hot = session.timed("/Counter/hot/add", 1, 50, seconds)
    session.figures["object: one hot key, 50 clients, /s"] = hot.rate
    session.figures["object: one hot key p99, ms"] = hot.quantile_ms(0.99)
    calls = Calls(session.system.port, "/Counter/{n}/add", 1, 10**9, 50, seconds, keys=1000)
    many = session.drive(calls)
    session.figures["object: 1,000 keys, 50 clients, /s"] = many.rate
    session.figures["object: 1,000 keys p99, ms"] = many.quantile_ms(0.99)


def run_fan(session: Session) -> None:
    """Measures an invocation that begins a hundred calls and waits for all."""
    outcome = session.load(
        "/Bench/fan", 100, session.sizes.fans, 1, seconds_max=session.sizes.fan_seconds
    )
    session.figures["fan: 100 calls awaited p50, ms"] = outcome.quantile_ms(0.5)


def run_replay(session: Session) -> None:
    """Measures an attempt that replays a journal of a thousand entries: 500 steps and their
    results."""
    durations = sorted(float(str(session.system.call("replay", 500))) for _ in range(3))
    session.figures["replay: 1,000 entries, ms"] = durations[1] * 1e3


def run_payload(session: Session) -> None:
    """Measures calls whose payload passes through a durable step and back."""
    for name, size in (("1 KiB", 1024), ("100 KiB", 100 * 1024), ("1 MiB", 1024 * 1024 - 64)):
        # The servers compress their tables, so a repeated letter would cost almost nothing.
        text = base64.b64encode(random.randbytes(size * 3 // 4)).decode()
        outcome = session.load(
            "/Bench/echo", text, session.sizes.payloads, 1,
            seconds_max=session.sizes.payload_seconds,
        )  # fmt: skip
        session.figures[f"payload: {name} p50, ms"] = outcome.quantile_ms(0.5)


def run_sleep(session: Session) -> None:
    """Measures invocations that sleep until the same moment: their memory, delays, and wake-up
    rate."""
    system, sizes = session.system, session.sizes
    # The same calls without sleep go first, so that their memory isn't counted as the sleepers'.
    awake = session.load(
        "/Bench/hold/send", 0, sizes.sleepers, 50, seconds_max=sizes.fill_seconds / 5
    )
    _wait_woken(session, awake.answered)
    wait_idle(system)
    before = system.memory_bytes()
    wake_ms, count = _start_sleepers(session)
    # Memory is read shortly before the wake-up, when the work that follows a call is over.
    time.sleep(max(0.0, wake_ms / 1e3 - time.time() - 0.5))
    figures = session.figures
    figures["sleep: crowd"] = count
    figures["sleep: memory each, bytes"] = (system.memory_bytes() - before) / count
    report = _wait_woken(session, count)
    figures["sleep: woken late p50, ms"] = report["late_p50_ms"]
    figures["sleep: woken late p99, ms"] = report["late_p99_ms"]
    figures["sleep: earliest wake-up, ms"] = report["late_min_ms"]
    seconds = max(report["last_ms"] - report["first_ms"], 1.0) / 1e3
    figures["sleep: wake-ups, /s"] = count / seconds


def run_kill(session: Session) -> None:
    """Kills a system with SIGKILL while invocations sleep. Measures how quickly it recovers."""
    system = session.system
    wake_ms, count = _start_sleepers(session)
    killed = time.time()
    system.kill()
    system.launch()
    session.figures["kill: in flight"] = count
    session.figures["kill: process to first result, s"] = system.wait_first_result()
    report = _wait_woken(session, count)
    # If the server is back before the wake-up time, the rest of the sleep isn't its delay.
    begin = max(killed, wake_ms / 1e3)
    session.figures["kill: all gone on, s"] = report["last_ms"] / 1e3 - begin


def run_queue(session: Session) -> None:
    """Enqueues tasks while no worker runs, one by one and in bulk, and then drains the queue."""
    system, sizes = session.system, session.sizes
    assert isinstance(system, TaskQueue)
    warm_up = [system.enqueue(mode, 10, settle_s=0) for mode in ("single", "bulk")]
    single, bulk = system.enqueue("single", sizes.tasks), system.enqueue("bulk", sizes.bulk_tasks)
    drain = system.drain(sum(each.tasks for each in (*warm_up, single, bulk)), sizes.drain_seconds)
    for name, cost in (("enqueue one by one", single), ("enqueue in bulk", bulk), ("drain", drain)):
        session.figures[f"queue: {name}, /s"] = cost.tasks / cost.seconds
        session.figures[f"queue: {name}, CPU, ms"] = cost.cpu_s / cost.tasks * 1e3


def probe_growth(session: Session, mark: int) -> None:
    """Measures the same load at each number of stored invocations."""
    name = f"growth: {mark:,} stored"
    system, sizes = session.system, session.sizes
    serial = session.load("/Bench/steps", 1, sizes.serial, 1, seconds_max=sizes.growth_seconds)
    session.figures[f"{name}, 1 step p50, ms"] = serial.quantile_ms(0.5)
    before = system.cpu_seconds()
    outcome = session.timed("/Bench/steps", 1, 50, sizes.growth_seconds)
    cpu = system.cpu_seconds() - before
    session.figures[f"{name}, throughput, /s"] = outcome.rate
    session.figures[f"{name}, cpu, ms"] = cpu / outcome.answered * 1e3
    session.figures[f"{name}, memory, MB"] = system.memory_bytes() / 1e6


def fill(session: Session, more: int) -> Outcome:
    """Stores more invocations. They have idempotency keys, so their results are kept."""
    return session.drive(Calls(session.system.port, "/Bench/steps", 0, more, 50, deadline_s=3600))


def _start_sleepers(session: Session) -> tuple[int, int]:
    """Starts sleeping invocations for a limited time. Returns when they wake (ms since epoch),
    and how many."""
    sizes = session.sizes
    session.system.call("woken", True)
    wake_ms = int((time.time() + sizes.fill_seconds + sizes.settle_seconds) * 1e3)
    outcome = session.load(
        "/Bench/hold/send", wake_ms, sizes.sleepers, 50, seconds_max=sizes.fill_seconds
    )
    return wake_ms, outcome.answered


def _wait_woken(session: Session, count: int) -> dict[str, float]:
    deadline = time.perf_counter() + _DRAIN_SECONDS + session.sizes.settle_seconds
    report: dict[str, float] = {"count": 0}
    while time.perf_counter() < deadline:
        try:
            report = session.system.call("woken", False)
        except BenchFailed:
            report = {"count": 0}  # the system isn't up again yet
        if report["count"] >= count:
            return report
        time.sleep(0.25)
    raise BenchFailed(f"{session.system.name}: only {report['count']} of {count} woke up")


def wait_idle(system: System) -> None:
    """Waits until the system uses almost no CPU, so that its idle memory is measured."""
    deadline = time.perf_counter() + 5
    while time.perf_counter() < deadline:
        before = system.cpu_seconds()
        time.sleep(_IDLE_SECONDS)
        if system.cpu_seconds() - before < 0.1 * _IDLE_SECONDS:
            return


SHARED: dict[str, Callable[[Session], None]] = {
    "latency": run_latency,
    "throughput": run_throughput,
    "object": run_object,
    "fan": run_fan,
    "replay": run_replay,
    "payload": run_payload,
}
"""Workloads that run one after the other on one started system."""
DEDICATED: dict[str, Callable[[Session], None]] = {
    "sleep": run_sleep,
    "kill": run_kill,
    "queue": run_queue,
}
"""Workloads that each need a system of their own."""
WORKLOADS = ("start", *SHARED, *DEDICATED, "growth")

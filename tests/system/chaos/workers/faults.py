"""The faults of the worker scenario. A worker fault and a node fault can be active together."""

import asyncio
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import cycle
from pathlib import Path

from tests.support.child_process import ProcessFailed
from tests.support.polling import until
from tests.system.chaos.cluster_view import tail
from tests.system.chaos.workers.history import Fault
from tests.system.chaos.workers.run import NEW_RELEASE, PROGRAM, WorkersRun
from tests.system.namespaces.links import both_ways
from tests.system.namespaces.machine import Container, children

_CALM_SECONDS = (4.0, 10.0)
# The delay before a worker host is upgraded. The range is wide enough for that to happen before,
# during or after the rolling upgrade of the nodes.
_UPGRADE_SECONDS = (5.0, 60.0)
_START_SECONDS = 120.0

Inject = Callable[[WorkersRun, random.Random, Container], Awaitable[None]]


async def kill_worker(run: WorkersRun, dice: random.Random, host: Container) -> None:
    _signal(await _workers(host), signal.SIGKILL)


async def kill_supervisor(run: WorkersRun, dice: random.Random, host: Container) -> None:
    _signal([await _supervisor(host)], signal.SIGKILL)


async def restart_worker(run: WorkersRun, dice: random.Random, host: Container) -> None:
    supervisor = await _supervisor(host)
    _signal([supervisor], signal.SIGTERM)
    await until(
        partial(_supervisor, host), lambda found: found != supervisor, details=lambda: tail(host)
    )


async def freeze_worker(run: WorkersRun, dice: random.Random, host: Container) -> None:
    """Freezes the workers, but not their children, for less or more than both timeouts."""
    workers = await _workers(host)
    _signal(workers, signal.SIGSTOP)
    await asyncio.sleep(dice.choice([5, 20, 55]))
    _signal(workers, signal.SIGCONT)


async def cut_worker(run: WorkersRun, dice: random.Random, host: Container) -> None:
    """Cuts the host off for less or more than the 30 seconds that the server waits for it."""
    await _cut(run, host, dice.choice([8, 20, 55]))


async def reload(run: WorkersRun, dice: random.Random, _: Container) -> None:
    """Deploys a new version to all hosts."""
    await _deploy(run, _read_program(run) + "# a new version\n")


async def roll_back(run: WorkersRun, dice: random.Random, _: Container) -> None:
    """Deploys a new version, returns to the workers on standby, and then deploys a third one."""
    good, source = await run.find_preferred(), _read_program(run)
    await _deploy(run, f"{source}# bad version {dice.random()}\n", "--keep", "10m")
    await asyncio.sleep(dice.uniform(0, 8))
    await run.roll_back(good)
    await asyncio.sleep(dice.uniform(*_CALM_SECONDS))
    await _deploy(run, source + "# a fix\n")


def _read_program(run: WorkersRun) -> str:
    return (_home(run.hosts[0]) / PROGRAM).read_text()


async def _deploy(run: WorkersRun, source: str, *options: str) -> None:
    command = [sys.executable, "-m", "perdure", "reload", *options]
    for host in run.hosts:
        home = _home(host)
        (home / "new").write_text(source)
        (home / "new").replace(home / PROGRAM)
        await _workers(host)
        done = await asyncio.to_thread(
            subprocess.run,
            ["nsenter", f"--net={host.network}", "--", *command],
            cwd=home,
            env={"PATH": os.environ["PATH"], **host.service.environment},
            capture_output=True,
            text=True,
        )
        if done.returncode:
            raise ProcessFailed(f"{host.name} can't be reloaded: {done.stderr}{tail(host)}")


async def kill_node(run: WorkersRun, dice: random.Random, node: Container) -> None:
    node.kill()
    await asyncio.sleep(dice.uniform(1, 10))
    node.start()


async def restart_node(run: WorkersRun, dice: random.Random, node: Container) -> None:
    if code := await asyncio.to_thread(node.stop, _START_SECONDS):
        raise ProcessFailed(f"{node.name} exited with {code} after SIGTERM: {tail(node)}")
    node.start()


async def freeze_node(run: WorkersRun, dice: random.Random, node: Container) -> None:
    node.freeze()
    await asyncio.sleep(dice.choice([8, 20, 55]))
    node.thaw()


async def cut_node(run: WorkersRun, dice: random.Random, node: Container) -> None:
    await _cut(run, node, dice.choice([8, 20, 55]))


WORKER_FAULTS: dict[str, Inject] = {
    "kill-worker": kill_worker,
    "kill-supervisor": kill_supervisor,
    "restart-worker": restart_worker,
    "freeze-worker": freeze_worker,
    "cut-worker": cut_worker,
    "reload": reload,
    "rollback": roll_back,
}
NODE_FAULTS: dict[str, Inject] = {
    "kill-node": kill_node,
    "restart-node": restart_node,
    "freeze-node": freeze_node,
    "cut-node": cut_node,
}
UPGRADE = "upgrade"
FAULTS = (UPGRADE, *WORKER_FAULTS, *NODE_FAULTS)


async def inject(run: WorkersRun, names: Sequence[str], seconds: float) -> None:
    """Upgrades everything if that is among the faults, and then repeats the others for a while."""
    if UPGRADE in names:
        dice = random.Random(f"{run.seed}/upgrade")
        hosts = (_upgrade_host(run, dice, host) for host in run.hosts)
        await asyncio.gather(*hosts, _upgrade_nodes(run, dice))
    deadline = time.monotonic() + seconds
    await asyncio.gather(
        _repeat(run, WORKER_FAULTS, names, run.hosts, deadline),
        _repeat(run, NODE_FAULTS, names, run.nodes, deadline),
    )


async def _repeat(
    run: WorkersRun,
    faults: dict[str, Inject],
    names: Sequence[str],
    targets: list[Container],
    deadline: float,
) -> None:
    dice = random.Random(f"{run.seed}/{targets[0].name}")
    chosen = [name for name in faults if name in names]
    dice.shuffle(chosen)
    for name in cycle(chosen):
        await asyncio.sleep(dice.uniform(*_CALM_SECONDS))
        if time.monotonic() > deadline:
            return
        target = dice.choice(targets)
        with _recorded(run, name, target):
            await faults[name](run, dice, target)
        if targets is run.nodes:
            await run.wait_healed()


async def _upgrade_nodes(run: WorkersRun, dice: random.Random) -> None:
    for node in dice.sample(run.nodes, len(run.nodes)):
        await asyncio.sleep(dice.uniform(*_CALM_SECONDS))
        with _recorded(run, UPGRADE, node):
            node.environment["PYTHONPATH"] = NEW_RELEASE
            await restart_node(run, dice, node)
            await run.wait_healed()


async def _upgrade_host(run: WorkersRun, dice: random.Random, host: Container) -> None:
    await asyncio.sleep(dice.uniform(*_UPGRADE_SECONDS))
    with _recorded(run, UPGRADE, host):
        (_home(host) / "release").write_text(NEW_RELEASE)
        await restart_worker(run, dice, host)


@contextmanager
def _recorded(run: WorkersRun, name: str, target: Container) -> Iterator[None]:
    start = time.monotonic()
    run.note(f"fault {name} of {target.name} starts")
    yield
    run.note(f"fault {name} of {target.name} ends")
    run.history.faults.append(Fault(name, target.name, start, time.monotonic()))


async def _cut(run: WorkersRun, container: Container, seconds: float) -> None:
    # Total loss instead of a cut, which could only be undone for all containers at once.
    network = run.machine.network
    links = both_ways([container.name], network.names)
    run.cut_links.update(links)
    network.lose(links, 1.0)
    await asyncio.sleep(seconds)
    run.cut_links.subtract(links)
    network.lose([link for link in links if not run.cut_links[link]], 0.0)


def _home(host: Container) -> Path:
    return Path(host.service.folder)


async def _supervisor(host: Container) -> int:
    """Returns the id of ``perdure run``, once it is running."""
    return (await _generation(host, 1))[0]


async def _workers(host: Container) -> list[int]:
    """Returns the ids of the supervisor's children, once it has any."""
    return await _generation(host, 2)


async def _generation(host: Container, depth: int) -> list[int]:
    async def find() -> list[int]:
        found = [host.first_process()]
        for _ in range(depth):
            found = [child for pid in found for child in children(pid) if _is_perdure(child)]
        return found

    return await until(find, details=lambda: tail(host))


def _is_perdure(pid: int) -> bool:
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/cmdline").read_text().startswith(sys.executable)
    return False


def _signal(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)

"""Tries all management features on one population of invocations, and checks the results.

Most phases include a kill -9: of all processes, or with ``--cluster`` of the node that leads most
partitions. A step that is running at that moment may repeat. Any other repetition is an error.
"""

import argparse
import asyncio
import json
import mmap
import os
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from subprocess import PIPE, STDOUT
from typing import Any

from bench import sandbox
from bench.apps import management_app as program
from bench.apps.management_app import BROKEN, PREPARE, RELEASE, SECRET, TRANSCRIBE, marks, publish
from bench.footprint import disk_mb, read_footprint
from bench.processes import BenchFailed
from bench.systems.clusters import Node, PerdureCluster
from bench.systems.restate_sdk import node_command
from perdure import Client, TerminalError, Unique, Unreachable

ERASED = "customer-to-forget"
_NEWS = {"desk": "news", "stage": "approval"}
_WAITING = ("running", "suspended")
_SHOW_SIZE, _CLIENTS, _LOOKUPS, _TIMEOUT_S = 50, 50, 100, 900


class Servers(PerdureCluster):
    """One node or three, each with a worker. ``client`` is connected to a running node."""

    def __init__(self, folder: Path, is_cluster: bool) -> None:
        super().__init__(folder)
        self.nodes = self.nodes if is_cluster else self.nodes[:1]
        self._killed_cpu_s = [0.0, 0.0]

    def command(self, node: Node) -> tuple[list[str], dict[str, str]]:
        verb, env = ("server", super().command(node)[1]) if self.nodes[1:] else ("up", {})
        ports = (node.port, node.admin_port, node.node_port)
        words = [verb, program.__file__, "--processes", "1"]
        return node_command(words, self.folder / node.name, ports), env

    def connect(self, node: Node) -> None:
        self.node, self.admin_url = node, f"http://127.0.0.1:{node.admin_port}"
        url = f"http://127.0.0.1:{node.port}"
        self.client = Client(url, admin_url=self.admin_url, codec=program.codec, timeout=120)

    async def revive(self, nodes: Sequence[Node]) -> None:
        """Restarts the given nodes if they are down, and connects to the busiest one."""
        down = [node for node in nodes if node.process is None]
        for node in down:
            self.start(node)
        for node in down:
            url = f"http://127.0.0.1:{node.port}/ready"
            await asyncio.to_thread(node.process.wait_healthy, url, node.port)
        self.connect(max(nodes, key=self.count_led))

    def kill(self, node: Node) -> None:
        self._killed_cpu_s = self.usage([node])[:2]
        node.kill()

    async def crash(self) -> None:
        """Kills the busiest node. In a cluster, it stays down until the phase ends."""
        victim = self.node
        self.kill(victim)
        await self.revive([node for node in self.nodes if node is not victim] or self.nodes)

    def usage(self, nodes: Sequence[Node]) -> list[float]:
        """Returns the CPU seconds of servers and workers, including killed ones, and their MB."""
        trees = [node.process.tree() for node in nodes if node.process]
        servers = read_footprint(tree[0] for tree in trees)
        workers = read_footprint(pid for tree in trees for pid in tree[1:])
        cpu_s = [servers.cpu_s + self._killed_cpu_s[0], workers.cpu_s + self._killed_cpu_s[1]]
        return [*cpu_s, servers.memory_mb, workers.memory_mb]

    def files_with(self, text: str) -> list[str]:
        found = []
        for path in (path for node in self.nodes for path in (self.folder / node.name).rglob("*")):
            if path.is_file() and path.stat().st_size:
                with (
                    path.open("rb") as file,
                    mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content,
                ):
                    found += [str(path)] * (content.find(text.encode()) >= 0)
        return found


class Trial:
    """The phases, which run in order. Each returns a summary."""

    def __init__(self, servers: Servers, size: int) -> None:
        self.servers, self.size = servers, size
        self.early, self.late = range(size * 4 // 5), range(size * 4 // 5, size)
        self.approved = self.early[::3]
        self.broken, self.rerun = self.approved[::11], self.approved[1::33]
        self.ids: dict[int, str] = {}
        self.expected = bytearray(4 * size)  # the counts that ``marks`` should contain
        self.customers: Counter[str] = Counter()  # invocations, including reruns and retries
        self.start_s = 0.0  # the time to start one invocation
        for number in self.broken:
            marks()[4 * number + BROKEN] = self.expected[4 * number + BROKEN] = 1

    async def start_a_tenth(self) -> str:
        return await self._start(range(self.size // 10), crashes=False)

    async def look_up(self) -> str:
        before = self.servers.usage(self.servers.nodes)[0]
        for index in range(_LOOKUPS):
            first = index * _SHOW_SIZE % (self.size // 10)
            found = await self._list(labels={"show": _show(first), "stage": "approval"})
            wanted = {self.ids[number] for number in range(first, first + _SHOW_SIZE)}
            _check("a show's episodes", sorted(run.id for run in found), sorted(wanted))
        cpu_ms = (self.servers.usage(self.servers.nodes)[0] - before) / _LOOKUPS * 1e3
        return f"{cpu_ms:.1f} ms of server CPU for {_SHOW_SIZE} among {len(self.ids):,}"

    async def start_more(self) -> str:
        return await self._start(self.early[self.size // 10 :], crashes=True)

    async def start_late(self) -> str:
        """Starts invocations that will become due, or wake up, just before their deadline."""
        self.due_at = time.time() + 1.2 * self.start_s * len(self.late) + 5
        deadline = datetime.fromtimestamp(self.due_at + 1, UTC)

        async def send(number: int) -> None:
            delay = self.due_at - time.time() if number % 2 else 0
            self.ids[number] = await self._send(number, self.due_at, delay=delay, deadline=deadline)

        await _for_each(self.late, send)
        self._add(self.late)
        self._expect(self.late[::2], PREPARE, TRANSCRIBE)
        await self._settle(0, len(self.late[::2]), labels={"stage": "embargo"})
        _check("the deadline is still ahead", time.time() < self.due_at - 1, True)
        return f"{len(self.late):,}: half are delayed, half sleep"

    async def outage(self) -> str:
        """Stops all nodes until after the deadline. In a cluster, the busiest one stays down."""
        servers = self.servers
        others = [node for node in servers.nodes if node is not servers.node]
        for node in servers.nodes:
            servers.kill(node)
        await asyncio.sleep(down_s := self.due_at + 2 - time.time())
        await servers.revive(others or servers.nodes)
        await self._settle(0, len(self.late), status="completed")
        errors = Counter(run.error for run in await self._list(status="cancelled"))
        _check("errors", errors, {"canceled: deadline exceeded": len(self.late)})
        return f"down for {down_s:.0f} s; {len(self.late):,} expired without running a step"

    async def page_through(self) -> str:
        found = [run.id async for run in self._list(handler=publish)]
        _check("all ids", sorted(found), sorted(self.ids.values()))
        return f"{len(found):,} listed"

    async def join_and_replace(self) -> str:
        chosen, ids = self.early[1::50], self.ids.copy()
        middle = chosen[len(chosen) // 2]

        async def send(number: int) -> None:
            _check("the joined id", await self._send(number + 1, key="join"), ids[number + 1])
            unique = Unique(str(number), replace=True)
            self.ids[number] = await self._send(number, key="replace", unique=unique)

        await self._crash_during(_for_each(chosen, send), lambda: self.ids[middle] != ids[middle])
        self._add(chosen)
        self._expect(chosen, PREPARE, TRANSCRIBE)
        repeats = await self._settle(
            1, len(self.early), labels={"stage": "approval"}, status=_WAITING
        )
        await self._settle(0, len(self.late) + len(chosen), status="cancelled")
        return f"{len(chosen):,} joined, {len(chosen):,} replaced; {repeats}"

    async def signal(self) -> str:
        self._expect(self.approved, RELEASE)
        is_halfway = partial(self._has_run, RELEASE, len(self.approved) // 2)
        await self._crash_during(_retry(self._approve), is_halfway)
        repeats = await self._settle(1, len(self.approved), status=["succeeded", "failed"])
        await self._settle(0, len(self.broken), status="failed")
        return f"{len(self.approved):,} approved; {repeats}"

    async def rerun_from_step(self) -> str:
        chosen, reruns = self.rerun, {}

        async def restart(number: int) -> None:
            run = self.servers.client.invocation(publish, self.ids[number])
            reruns[number] = (await run.rerun(from_step="release")).id

        async def check(number: int) -> None:
            result = await _retry(
                lambda: self.servers.client.invocation(publish, reruns[number]).result()
            )
            _check("a rerun's result", result, f"{SECRET} {number}")

        await _for_each(chosen, restart)
        await self.servers.crash()
        await _for_each(chosen, check)
        self._add(chosen)
        self._expect(chosen, RELEASE)
        return f"{len(chosen):,} from their last step; {await self._settle(1)}"

    async def retry_twice(self) -> str:
        def retry() -> Awaitable[Any]:
            return self._list(status="failed", since=86_400).retry()

        for number in self.broken:
            marks()[4 * number + BROKEN] = self.expected[4 * number + BROKEN] = 0
        target = sum(marks()[TRANSCRIBE::4]) + len(self.broken) // 3
        await self._crash_during(_retry(retry), partial(self._has_run, TRANSCRIBE, target))
        again = await retry()
        _check("the second retry", (again.done, again.skipped), (0, len(self.broken)))
        self._add(self.broken)
        self._expect(self.broken, TRANSCRIBE)
        repeats = await self._settle(1, len(self.broken), labels=_NEWS, status=_WAITING)
        _check("approved retries", (await self._approve()).done, len(self.broken))
        self._expect(self.broken, RELEASE)
        succeeded = len(self.approved) + len(self.rerun)
        await self._settle(0, succeeded, status="succeeded")
        return f"{len(self.broken):,} retried; {repeats}"

    async def erase(self) -> str:
        async def has_begun() -> bool:
            return await newest() != before

        async def newest() -> list[tuple[str, str]]:
            page = await self._list(labels={"customer": ERASED}).page(500)
            return [(run.id, run.status) for run in page.items]

        _check("files with plaintext", self.servers.files_with(SECRET), [])
        _check("the label is stored", bool(self.servers.files_with(ERASED)), True)
        before = await newest()
        words = ("erase", "--label", f"customer={ERASED}", "--compact", "--yes")
        first = await self._command(*words)
        await _wait(has_begun)
        await self.servers.crash()
        await first.wait()
        await self.servers.revive(self.servers.nodes)
        second = await self._command(*words)
        _check(f"the exit code after {await second.communicate()}", second.returncode, 0)
        _check("files with the label", self.servers.files_with(ERASED), [])
        _check("files with plaintext", self.servers.files_with(SECRET), [])
        return f"{self.customers.pop(ERASED):,} erased and compacted"

    async def count_the_rest(self) -> str:
        found = Counter([run.labels["customer"] async for run in self._list(handler=publish)])
        _check("invocations by customer", found, self.customers)
        await self._settle(0)
        return f"{found.total():,} remain"

    async def _start(self, numbers: range, crashes: bool) -> str:
        async def send(number: int) -> None:
            self.ids[number] = await self._send(number)

        began, sending = time.time(), _for_each(numbers, send)
        if crashes:
            await self._crash_during(sending, lambda: numbers[len(numbers) // 2] in self.ids)
        else:
            await sending
        shown, _ = await (await self._command("limits", "show", "@media", "--json")).communicate()
        for pool in json.loads(shown)["pools"]:  # an idle pool isn't listed
            _check("the pool's limit", max(pool["limit"], pool["running"]), program.CONCURRENCY)
        self._add(numbers)
        self._expect(numbers, PREPARE, TRANSCRIBE)
        repeats = await self._settle(crashes, numbers.stop, labels={"stage": "approval"})
        self.start_s = (time.time() - began) / len(numbers)
        return f"{len(numbers):,} started; {repeats}"

    async def _send(self, number: int, wake_at: float = 0, key: str = "", **options: Any) -> str:
        program.tenant.set(customer := _customer(number))
        options["labels"] = {"desk": "culture" if number % 3 else "news"}
        options["idempotency_key"] = f"{key}{number}"
        arguments = (publish, number, customer, _show(number), SECRET, wake_at)
        return (await _retry(lambda: self.servers.client.using(**options).send(*arguments))).id

    def _list(self, **filters: Any) -> Any:
        return self.servers.client.list(**filters)

    def _approve(self) -> Awaitable[Any]:
        return self._list(labels=_NEWS).signal("approved", SECRET)

    async def _command(self, *words: str) -> asyncio.subprocess.Process:
        command = [sys.executable, "-m", "perdure", *words, "--admin-url", self.servers.admin_url]
        return await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=STDOUT)

    def _add(self, numbers: range) -> None:
        self.customers.update(map(_customer, numbers))

    def _expect(self, numbers: range, *rows: int) -> None:
        for number in numbers:
            for row in rows:
                self.expected[4 * number + row] += 1

    def _has_run(self, row: int, count: int) -> bool:
        return sum(marks()[row::4]) >= count

    async def _crash_during(self, work: Awaitable[Any], is_time: Callable[[], bool]) -> None:
        task = asyncio.ensure_future(work)
        await _wait(lambda: task.done() or is_time(), 0.01 + self.size / 1e6)
        await self.servers.crash()
        await task

    async def _settle(self, crashes: int, count: int = 0, **filters: Any) -> str:
        """Waits for the expected steps, and until exactly ``count`` invocations match the filters.

        In a crash, only the steps of the attempts that the pool had admitted may repeat.
        """
        await _wait(lambda: all(map(int.__ge__, marks()[:], self.expected)), 0.1 + self.size / 1e5)
        while filters and (matches := len(await _retry(lambda: self._list(**filters)))) != count:
            _check(f"{matches} match {filters}, which is at most {count}", matches < count, True)
            await asyncio.sleep(0.2 + count / 5e3)
        found = marks()[:]
        repeats = sum(found) - sum(self.expected)
        if repeats > crashes * program.CONCURRENCY:
            extra = [divmod(at, 4) for at, count in enumerate(found) if count > self.expected[at]]
            raise BenchFailed(f"{repeats} unexpected steps; (episode, step): {extra[:10]}")
        self.expected[:] = found
        return f"{repeats} steps repeated"


def _customer(number: int) -> str:
    return f"customer-{number % 97}" if number % 5 else ERASED


def _show(number: int) -> str:
    return f"show-{number // _SHOW_SIZE}"


def _check(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise BenchFailed(f"{what}: found {found!r:.500}, expected {expected!r:.500}")


async def _wait(condition: Callable[[], Any], pause_s: float = 0.05) -> None:
    while not (await met if asyncio.iscoroutine(met := condition()) else met):  # noqa: ASYNC110
        await asyncio.sleep(pause_s)


async def _retry(request: Callable[[], Awaitable[Any]]) -> Any:
    """Repeats a request that a crash has interrupted, as the manual advises."""
    while True:
        try:
            return await request()
        except (Unreachable, TerminalError) as error:
            if isinstance(error, TerminalError) and "job" not in str(error) and error.code < 500:
                raise
            await asyncio.sleep(0.2)


async def _for_each(numbers: range, action: Callable[[int], Awaitable[None]]) -> None:
    async def work() -> None:
        for number in remaining:
            await action(number)

    remaining = iter(numbers)
    await asyncio.gather(*(work() for _ in range(_CLIENTS)))


async def run(servers: Servers, size: int) -> None:
    trial = Trial(servers, size)
    phases = [trial.start_a_tenth, trial.look_up, trial.start_more, trial.start_late, trial.outage]
    phases += [trial.look_up, trial.page_through, trial.join_and_replace, trial.signal]
    phases += [trial.rerun_from_step, trial.retry_twice, trial.erase, trial.count_the_rest]
    print(f"{'':16}   wall  CPU s: server  worker  client   MB: server  worker    disk")
    for phase in phases:
        await servers.revive(servers.nodes)
        if servers.nodes[1:]:
            servers.wait_settled()
            await servers.revive(servers.nodes)
        began, before, own = time.time(), servers.usage(servers.nodes), time.process_time()
        summary = await asyncio.wait_for(phase(), _TIMEOUT_S)
        after = servers.usage(servers.nodes)
        print(
            f"{phase.__name__:16}{time.time() - began:7.1f}{after[0] - before[0]:15.1f}"
            f"{after[1] - before[1]:8.1f}{time.process_time() - own:8.1f}{after[2]:13.0f}"
            f"{after[3]:8.0f}{disk_mb(servers.folder):8.0f}  {summary}",
            flush=True,
        )


def measure(options: argparse.Namespace, folder: Path) -> int:
    os.environ["BENCH_MARKS"] = str(folder / "marks")
    (folder / "marks").write_bytes(bytes(4 * options.size))
    servers = Servers(folder, options.cluster)
    try:
        asyncio.run(run(servers, options.size))
    except BaseException:
        for log in folder.glob("*.log"):
            print(f"\n{log.name}:\n{log.read_text()[-1000:]}", file=sys.stderr)
        raise
    finally:
        servers.stop()
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m bench.management", description=__doc__)
    parser.add_argument("--size", type=int, default=100_000, help="a multiple of 1,000")
    parser.add_argument("--cluster", action="store_true", help="use three nodes")
    sys.exit(sandbox.run("bench.management", partial(measure, parser.parse_args())))

"""The load of a soak, from clients with default settings and pooled connections."""

import asyncio
import itertools
import secrets
import time
from array import array
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

from bench.apps import soak_app
from bench.apps.soak_orders import SLEEP_SECONDS, SoakAccount, place
from bench.processes import BenchFailed
from bench.soak.timeline import Timeline
from perdure import Cancelled, Client, Started, SyncClient, TerminalError, Unreachable

CLIENT_ERROR = "client error"
HUNG_SECONDS = 120.0
_ACCOUNTS = 101  # a prime, so that each account gets every kind of order from every client
_ASYNC_CLIENTS_MIN = 6
_THREADS = 128  # for the synchronous calls that pile up during a fault
_READ_SECONDS = 10.0
_CAPACITY_CALLERS = 64
_CAPACITY_SECONDS = 30.0


class Load:
    """Makes calls in rounds of four: three kinds of orders, and one call of another kind."""

    def __init__(
        self,
        clients: Sequence[Client],
        sync_calls: Sequence[Callable[..., Awaitable[str]]],
        timeline: Timeline,
    ) -> None:
        run = secrets.token_hex(4)  # A cluster may have the accounts of an earlier run.
        self._accounts = [f"{run}-{number}" for number in range(_ACCOUNTS)]
        self.accepted = {account: dict[str, str | None]() for account in self._accounts}
        """Each account's acknowledged orders, with the receipt if the client waited for one."""
        self.completed = 0
        self.latencies = array("d")
        """In seconds, for the orders that a client waited for, in order of completion."""
        self._starts = array("d")  # of the same orders
        self._clients = list(clients)
        self._sync_calls = sync_calls
        self._timeline = timeline
        self._numbers = itertools.count()

    def list_timed_calls(self) -> list[tuple[float, float]]:
        """Returns the start and end of each call in ``latencies``, on the monotonic clock."""
        timed = zip(self._starts, self.latencies, strict=True)
        return [(start, start + seconds) for start, seconds in timed]

    async def choose_rate(self) -> float:
        """Measures how many calls per second the system can complete, and returns half of that."""
        self._timeline.note("measuring the capacity, which takes about a minute")
        is_over = False

        async def keep_calling() -> None:
            while not is_over and not self._timeline.failures:
                await self._call()

        async with asyncio.TaskGroup() as group:
            for _ in range(_CAPACITY_CALLERS):
                group.create_task(keep_calling())
            # Half of a sent order's work comes after its sleep.
            await asyncio.sleep(2 * SLEEP_SECONDS)
            before = self.completed
            await asyncio.sleep(_CAPACITY_SECONDS)
            capacity, is_over = (self.completed - before) / _CAPACITY_SECONDS, True
        if self._timeline.failures or not capacity:
            raise BenchFailed("the capacity can't be measured while calls fail or hang")
        self._timeline.note(f"capacity: {capacity:.0f} calls per second")
        return capacity / 2

    async def run(self, minutes: float, rate: float, done: asyncio.Event) -> None:
        """Starts calls at a fixed rate, whether or not the earlier ones have returned.

        Sets ``done`` when the time is up, or stops early if it is set.
        """
        self._timeline.note(f"running {rate:.0f} calls per second for {minutes:g} minutes")
        started = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for number in range(int(minutes * 60 * rate)):
                await asyncio.sleep(started + number / rate - time.monotonic())
                if done.is_set():
                    break
                group.create_task(self._call())
            done.set()

    async def hold_orders(self) -> list[Started[str]]:
        """Sends one order per account that stays in flight until it gets the signal ``release``."""
        orders = {account: f"held-{account}" for account in self._accounts}
        held = [await self._clients[0].send(place, o, key, "signal") for key, o in orders.items()]
        for account, order in orders.items():
            self.accepted[account][order] = None
        return held

    async def read_credits(self, account: str) -> int:
        """Reads an account. After a failure, the next read uses another client."""
        try:
            async with asyncio.timeout(_READ_SECONDS):
                return await self._clients[0].call(SoakAccount(account).read)
        except (TimeoutError, Unreachable, TerminalError):
            self._clients.append(self._clients.pop(0))
            raise

    async def _call(self) -> None:
        turn, kind = divmod(next(self._numbers), 4)
        client = self._clients[turn % len(self._clients)]
        account = self._accounts[turn % _ACCOUNTS]
        name = f"{('async', 'sync', 'sent', 'other')[kind]}-{turn}"
        with self._timeline.recording(CLIENT_ERROR, name):
            async with asyncio.timeout(HUNG_SECONDS):
                if kind < 2:
                    call = self._sync_calls[turn % len(self._sync_calls)] if kind else client.call
                    started = time.monotonic()
                    self.accepted[account][name] = await call(place, name, account, "nothing")
                    self.latencies.append(time.monotonic() - started)
                    self._starts.append(started)
                elif kind == 2:
                    await client.send(place, name, account, "timer")
                    self.accepted[account][name] = None
                else:
                    await _call_other(client, turn)
            self.completed += 1


@asynccontextmanager
async def open_load(
    urls: Sequence[str], timeline: Timeline, **credentials: str | None
) -> AsyncIterator[Load]:
    """Spreads clients evenly over the URLs, and closes them afterwards."""
    async with AsyncExitStack() as stack:
        threads = ThreadPoolExecutor(_THREADS)
        stack.callback(threads.shutdown, wait=False, cancel_futures=True)
        in_thread = partial(asyncio.get_running_loop().run_in_executor, threads)
        sync_clients = [stack.enter_context(SyncClient(url, **credentials)) for url in urls]
        clients: list[Client] = []
        while len(clients) < _ASYNC_CLIENTS_MIN:
            clients += [await stack.enter_async_context(Client(u, **credentials)) for u in urls]
        yield Load(clients, [partial(in_thread, each.call) for each in sync_clients], timeline)


async def _call_other(client: Client, turn: int) -> None:
    calls = [
        partial(client.call, soak_app.calls, 3),
        partial(client.call, soak_app.SoakRecent(str(turn % _ACCOUNTS)).add, f"{turn:0200}"),
        partial(client.call, soak_app.retry),
        partial(client.using(delay=5).send, soak_app.steps, 1),
        partial(_expect_failure, client, soak_app.fail),
        partial(_expect_failure, client, soak_app.give_up, False),
        partial(_expect_failure, client, soak_app.give_up, True),
        partial(_miss_deadline, client),
        partial(_cancel, client, soak_app.work),
        partial(_cancel, client, soak_app.sleep),
        partial(_disconnect, client),
    ]
    await calls[turn % len(calls)]()


async def _expect_failure(client: Client, handler: Callable[..., object], *args: object) -> None:
    try:
        await client.call(handler, *args)
    except TerminalError as error:
        if error.code == 422:
            return
        raise
    raise BenchFailed("a handler that always fails has succeeded")


async def _miss_deadline(client: Client) -> None:
    try:
        await client.using(deadline=1).call(soak_app.work, HUNG_SECONDS)
    except Cancelled:
        return
    raise BenchFailed("a handler has outlived its deadline")


async def _cancel(client: Client, handler: Callable[..., object]) -> None:
    started = await client.send(handler, SLEEP_SECONDS)
    await asyncio.sleep(0.1)
    # Clients don't retry a cancellation, and a fault may delay it until the handler has ended.
    with suppress(Unreachable, TerminalError):
        await started.cancel()


async def _disconnect(client: Client) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(client.call(soak_app.work, 0.3), 0.1)

"""The load of a cluster soak, from clients with default settings and pooled connections."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from bench.apps import soak_app
from bench.apps.soak_orders import Account, place
from bench.processes import BenchFailed
from bench.soak.timeline import Timeline
from perdure import Cancelled, Client, SyncClient, TerminalError

_ACCOUNTS = [f"account-{number}" for number in range(50)]
_SLEEP_SECONDS = 45.0  # Such an order is in flight during the next fault or deploy.
_HUNG_SECONDS = 120.0

Action = Callable[[], Awaitable[object]]


class Load:
    """Starts calls at a fixed rate, whether or not the earlier ones have returned."""

    def __init__(
        self, clients: Sequence[Client], sync_client: SyncClient, timeline: Timeline
    ) -> None:
        self.accepted = dict[str, str | None]()
        """The acknowledged orders, each with its receipt if the client waited for one."""
        self.durations = list[float]()
        self._clients = clients
        self._sync_client = sync_client
        self._timeline = timeline

    async def run(self, minutes: float, rate: float) -> None:
        started = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for number in range(int(minutes * 60 * rate)):
                actions = self._plan_round(number)
                for index, action in enumerate(actions):
                    due = started + (number + index / len(actions)) / rate
                    await asyncio.sleep(due - time.monotonic())
                    group.create_task(self._perform(action, f"call {index} of round {number}"))

    async def read_credits(self) -> dict[str, int]:
        async with asyncio.timeout(_HUNG_SECONDS):
            return {key: await self._clients[0].call(Account(key).read) for key in _ACCOUNTS}

    def _plan_round(self, number: int) -> list[Action]:
        """Returns three orders, and one of the calls that take another course."""
        client = self._clients[number % len(self._clients)]
        account = _ACCOUNTS[number % len(_ACCOUNTS)]
        call_in_thread = partial(asyncio.to_thread, self._sync_client.call)
        others = [
            partial(client.call, soak_app.calls, 3),
            partial(client.call, soak_app.Recent(account).add, f"{number:0200}"),
            partial(client.using(delay=5).send, soak_app.steps, 1),
            partial(_exhaust_retries, client),
            partial(_miss_deadline, client),
        ]
        return [
            partial(self._call_order, client.call, f"async-{number}", account),
            partial(self._call_order, call_in_thread, f"sync-{number}", account),
            partial(self._send_order, client, f"sent-{number}", account),
            others[number % len(others)],
        ]

    async def _perform(self, action: Action, name: str) -> None:
        started = time.monotonic()
        with self._timeline.recording("client error", name):
            await asyncio.wait_for(action(), _HUNG_SECONDS)
        self.durations.append(time.monotonic() - started)

    async def _call_order(
        self, call: Callable[..., Awaitable[str]], order: str, account: str
    ) -> None:
        self.accepted[order] = await call(place, order, account, 0)

    async def _send_order(self, client: Client, order: str, account: str) -> None:
        await client.send(place, order, account, _SLEEP_SECONDS)
        self.accepted[order] = None


async def _exhaust_retries(client: Client) -> None:
    try:
        await client.call(soak_app.give_up, False)
    except TerminalError as error:
        if error.code == 422:
            return
        raise
    raise BenchFailed("a handler that always fails has succeeded")


async def _miss_deadline(client: Client) -> None:
    try:
        await client.using(deadline=1).call(soak_app.work, _HUNG_SECONDS)
    except Cancelled:
        return
    raise BenchFailed("a handler has outlived its deadline")

"""The simulated node's program, whose ledger shows whether a restore has torn a transfer apart."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable

from tests.simulation.harness.backup.history import require

from perdure import App, Client, Object, Retry, Service, handler, state, step

ACCOUNTS = ("ada", "bob", "eve")
_RECEIPTS = "receipts"
_ENTRIES = ("debit", "credit", "receipt")


class Account(Object, elsewhere=True):
    entries = state(factory=list[str])

    @handler
    async def book(self, entry: str) -> None:
        self.entries.append(entry)

    @handler
    async def read(self) -> list[str]:
        return self.entries


class Bank:
    """Transfers money. ``connect`` returns a client of the node that is currently running."""

    def __init__(self, connect: Callable[[], Awaitable[Client]]) -> None:
        service = Service("Bank", elsewhere=True)

        # No message counter reveals that this step's result depends on the call that it made.
        @step(retry=Retry(longest=2))
        async def send_receipt(name: str) -> None:
            caller = (await connect()).using(idempotency_key=name)
            await caller.send(Account(_RECEIPTS).book, f"receipt {name}")

        @service.handler
        async def transfer(name: str, source: str, target: str, pause_s: float) -> None:
            await Account(source).book(f"debit {name}")
            await asyncio.sleep(pause_s)
            Account(target).book.send(f"credit {name}")
            await send_receipt(name)

        self.transfer = transfer
        self.app = App(service, Account)


async def check_ledger(client: Client, required: Iterable[str]) -> None:
    """Checks that the required transfers, and any others that began, happened exactly once."""
    entries = Counter[str]()
    for account in (*ACCOUNTS, _RECEIPTS):
        entries.update(await client.call(Account(account).read))
    for name in sorted({*required, *(entry.split()[1] for entry in entries)}):
        counts = {kind: entries[f"{kind} {name}"] for kind in _ENTRIES}
        require(set(counts.values()) == {1}, "ledger", f"{name} has the entries {counts}")

"""The providers with which the shop deals, and the ledger of what they have done."""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf

from tests.simulation.harness.product.money.stories import Mood

from perdure import TerminalError
from perdure.core.clock import Clock

_HOUR_MS = 3_600_000
_RESPONSE_S = 0.1


@dataclass
class Account:
    """One order at its providers. They forget an idempotency key after ``memory_hours``."""

    memory_hours: float = 24
    mood: Mood = "up"
    is_shipping_down: bool = False
    keys: dict[str, int] = field(default_factory=dict)
    # The payments that stand, and the most that ever did.
    payments: int = 0
    most_payments: int = 0
    is_shipped: bool = False
    was_unpaid: bool = False  # at any time since it was shipped
    on_first_payment: Callable[[], None] | None = None


@dataclass
class World:
    clock: Clock
    accounts: dict[int, Account] = field(default_factory=dict)
    # For each approval's key, the numbers of its requests, and of the answers that they have seen.
    requests: Counter[str] = field(default_factory=Counter)
    answers: set[tuple[str, int, int]] = field(default_factory=set)
    lines: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._origin_ms = self.clock.now_ms()

    def log(self, *details: object) -> None:
        hours = (self.clock.now_ms() - self._origin_ms) / _HOUR_MS
        self.lines.append(f"{hours:8.3f} h  {' '.join(map(str, details))}")

    def open_account(self, order: int, *, remembers_forever: bool) -> None:
        self.accounts[order] = Account(inf if remembers_forever else 24)

    async def charge(self, order: int, key: str) -> None:
        account, now_ms = self.accounts[order], self.clock.now_ms()
        mood = account.mood
        is_known = now_ms - account.keys.get(key, -inf) < account.memory_hours * _HOUR_MS
        if mood not in ("down", "declines") and not is_known:
            account.keys[key] = now_ms
            account.payments += 1
            account.most_payments = max(account.most_payments, account.payments)
            self.log(f"order {order} is charged with the key", key[-22:])
            if account.on_first_payment is not None and account.most_payments == 1:
                account.on_first_payment()
        await asyncio.sleep(_RESPONSE_S)
        while account.mood == mood == "hangs":  # noqa: ASYNC110 - time is virtual
            await asyncio.sleep(1)
        if mood == "declines" and not is_known:
            raise TerminalError("the card was declined")
        if mood not in ("up", "declines"):
            raise ConnectionError("there was no response")

    async def refund(self, order: int) -> None:
        """Refunds whatever an order has paid, slowly. This needs no key."""
        account = self.accounts[order]
        if account.is_shipping_down:
            raise TerminalError("the back office is down")
        await asyncio.sleep(40)  # longer than a bulk retry waits
        account.payments = 0
        account.was_unpaid |= account.is_shipped
        self.log(f"order {order} is refunded")

    def ship(self, order: int) -> None:
        account = self.accounts[order]
        if account.is_shipping_down:
            raise TerminalError("the back office is down")
        account.is_shipped = True
        account.was_unpaid |= not account.payments
        self.log(f"order {order} is shipped")

    def format(self) -> str:
        """Returns the ledger as a table, for people."""
        return "\n".join(self.lines)

"""Makes transfers with ``bank/bank.py`` until the cluster dies, and audits the restored ledger."""

import itertools
import json
import threading
import time
from collections import defaultdict
from contextlib import suppress
from http.client import HTTPException
from urllib.request import Request, urlopen

from tests.support.polling import wait_for
from tests.system.containers.lab import say

_ACCOUNTS = 20
_CLIENTS = 4
_PROMISED_MIN = 100
# A node hears of the other leaders' records by gossip, so its lag may miss the very latest.
_GOSSIP_SECONDS = 1.0


class Transfers:
    def __init__(self, ingress_url: str, admin_url: str) -> None:
        self._ingress_url = ingress_url
        self._admin_url = admin_url
        self._numbers = itertools.count()
        self._acknowledged: list[tuple[int, float]] = []
        self._promised: set[int] = set()
        self._clients = [threading.Thread(target=self._send, daemon=True) for _ in range(_CLIENTS)]

    def start(self) -> None:
        """Returns once many transfers are reported as backed up. The load continues."""
        wait_for(self._is_serving, what="the bank's workers")
        for client in self._clients:
            client.start()
        self._promised = wait_for(self._find_backed_up, lambda found: len(found) >= _PROMISED_MIN)
        assert all(client.is_alive() for client in self._clients), "a transfer has failed"

    def join(self) -> None:
        """Waits for the clients, which stop at their first failure."""
        for client in self._clients:
            client.join()

    def audit(self) -> None:
        """Checks that every restored transfer is booked exactly once on each side."""
        wait_for(self._is_serving, what="the bank's workers")
        ledger = wait_for(self._read_ledger, lambda found: all(map(_is_whole, found.values())))
        assert self._promised <= ledger.keys(), f"lost: {self._promised - ledger.keys()}"
        end = self._acknowledged[-1][1]
        lost = [end - at for number, at in self._acknowledged if number not in ledger]
        say(
            f"  the ledger balances with {len(ledger)} transfers; {len(lost)} were lost, from the "
            f"last {max(lost, default=0):.1f} s"
        )

    def _send(self) -> None:
        with suppress(OSError, HTTPException):
            for number in self._numbers:
                payer, payee = (str(each % _ACCOUNTS) for each in (number, 7 * number + 1))
                self._call("Bank/transfer", {"number": number, "payer": payer, "payee": payee})
                self._acknowledged.append((number, time.monotonic()))

    def _find_backed_up(self) -> set[int]:
        now = time.monotonic()
        with urlopen(f"{self._admin_url}/perdure/snapshots", timeout=30) as response:
            saved_at = now - json.load(response)["backup_lag_ms"] / 1000 - _GOSSIP_SECONDS
        return {number for number, at in self._acknowledged if at < saved_at}

    def _is_serving(self) -> bool:
        with suppress(OSError, HTTPException):
            return bool(self._call("Account/0/statement"))
        return False

    def _read_ledger(self) -> dict[int, list[int]]:
        ledger = defaultdict(list)
        for account in range(_ACCOUNTS):
            for number, amount in json.loads(self._call(f"Account/{account}/statement")):
                ledger[number].append(amount)
        return ledger

    def _call(self, path: str, arguments: dict | None = None) -> bytes:
        request = Request(f"{self._ingress_url}/{path}", method="POST")
        if arguments is not None:
            request.data = json.dumps(arguments).encode()
            request.add_header("content-type", "application/json")
        with urlopen(request, timeout=30) as response:
            return response.read()


def _is_whole(amounts: list[int]) -> bool:
    return sorted(amounts) == [-1, 1]

"""Clients that use numbers through all nodes: by calls, and by reading the state of the object.

Most repeat a request under an idempotency key until they get a response. Some send it once: without
a response, it may have taken effect or not. Half of the calls go through a handler, which usually
runs in another partition than the number.
"""

import random
import time
from itertools import count
from typing import TYPE_CHECKING

from tests.support.calls import NoResponse, post_json, request
from tests.system.chaos.history import Client
from tests.system.process.driver import pause

if TYPE_CHECKING:
    from tests.system.chaos.run import ChaosRun

_KEYS = 6
_VALUES = 4
_ONCE_SHARE = 0.05
_PAUSE_SECONDS = 0.12
_FORWARDED_SHARE = 0.5
_ARGUMENTS = {
    "read": (),
    "write": ("value",),
    "swap": ("expected", "value"),
    "add": ("amount",),
}


class NumberClients:
    """The clients of all numbers."""

    def __init__(self, run: "ChaosRun") -> None:
        self._run = run
        self._numbers = count()

    async def client(self, number: int) -> None:
        """Sends one random request after the other until the run stops."""
        dice = random.Random(f"{self._run.options.seed}/number/{number}")
        client = Client(self._run.history, "number")
        while not self._run.is_stopping.is_set():
            # Half of the numbers are registers, half are counters.
            key = dice.randrange(_KEYS)
            name, values = _draw_register(dice) if key % 2 else _draw_counter(dice)
            started = time.monotonic_ns()
            if name == "state":
                output = await self._read_state(f"n{key}")
                if output is not None:  # without a response, a read says nothing
                    client.add(f"n{key}", "read", (), output, started)
            else:
                output = await self._call(f"n{key}", name, values, dice)
                client.add(f"n{key}", name, values, output, started)
            await pause(self._run.is_stopping, dice.uniform(0, _PAUSE_SECONDS))

    async def _read_state(self, key: str) -> tuple[int] | None:
        """Reads the object's state from the admin API of any node."""
        admin_ports = self._run.admin_ports
        try:
            response = await self._run.balancer.send_to_any(
                lambda port: request(admin_ports[port], "GET", f"/perdure/state/Number/{key}")
            )
        except NoResponse:
            return None
        if response.status != 200:
            self._run.expect(response.status == 503, f"the state of {key} gave {response}")
            return None
        values = {each["name"]: each["value"] for each in response.json()["entries"]}
        return (int(values.get("value", 0)),)

    async def _call(
        self, key: str, name: str, values: tuple[int, ...], dice: random.Random
    ) -> tuple[int] | None:
        """Returns the result, or None if it is unknown whether the call took effect."""
        path = f"/Number/{key}/{name}"
        document: dict[str, object] = dict(zip(_ARGUMENTS[name], values, strict=True))
        if dice.random() < _FORWARDED_SHARE:
            path, document = "/Proxy/forward", {"key": key, "handler": name, "request": document}
        if dice.random() >= _ONCE_SHARE:
            response = await self._run.post(path, document, f"number-{next(self._numbers)}")
        else:
            try:
                response = await self._run.balancer.send_to_any(
                    lambda port: post_json(port, path, document)
                )
            except NoResponse:
                return None
        if response.status != 200:
            self._run.expect(response.status == 503, f"{name}{values} of {key} gave {response}")
            return None
        return (int(response.json()),)


Draw = tuple[str, tuple[int, ...]]


def _draw_register(dice: random.Random) -> Draw:
    value = dice.randrange(1, _VALUES)
    requests: list[Draw] = [
        ("read", ()),
        ("state", ()),
        ("write", (value,)),
        ("swap", (dice.randrange(_VALUES), value)),
    ]
    return dice.choices(requests, (3, 4, 3, 2))[0]


def _draw_counter(dice: random.Random) -> Draw:
    requests: list[Draw] = [("read", ()), ("state", ()), ("add", (1,))]
    return dice.choices(requests, (1, 2, 3))[0]

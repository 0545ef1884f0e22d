"""Clients that append numbers to streams, and read them through all nodes."""

import random
import time
from collections import Counter, defaultdict
from typing import TYPE_CHECKING, NamedTuple

from tests.support.calls import NoResponse, Response, request
from tests.system.chaos.history import Client
from tests.system.process.driver import pause

if TYPE_CHECKING:
    from tests.system.chaos.run import ChaosRun

_STREAMS = 4
# After so many messages another stream takes the place of one, so that histories are short.
_MESSAGES = 30
_PAUSE_SECONDS = 0.15
_LONG_POLL_SECONDS = 3.0  # The stream may never get another message.
_JSON = {"content-type": "application/json"}


class _Place(NamedTuple):
    """An offset, and the number of messages before it."""

    offset: str = "-1"
    count: int = 0


class StreamClients:
    """The clients of all streams."""

    def __init__(self, run: "ChaosRun") -> None:
        self._run = run
        self._appended = Counter[str]()
        self._names = [f"s{number}" for number in range(_STREAMS)]

    async def client(self, number: int) -> None:
        """Sends one random request after the other until the run stops."""
        dice = random.Random(f"{self._run.options.seed}/stream/{number}")
        client = Client(self._run.history, "stream")
        places: defaultdict[str, _Place] = defaultdict(_Place)
        sent = Counter[str]()
        while not self._run.is_stopping.is_set():
            name = dice.choice(self._names)
            if name not in places:
                await self._request_until_done("PUT", name, _JSON)
                places[name] = _Place()
            if dice.random() < 0.4:
                await self._append(client, name, number, sent)
            else:
                place = dice.choice((_Place(), places[name]))
                places[name] = await self._read(client, name, place, waits=dice.random() < 0.3)
            await pause(self._run.is_stopping, dice.uniform(0, _PAUSE_SECONDS))

    async def _append(self, client: Client, name: str, number: int, sent: Counter[str]) -> None:
        """Appends a message under a sequence number, which makes repetitions harmless."""
        self._appended[name] += 1
        if self._appended[name] == _MESSAGES:
            self._names[self._names.index(name)] = f"{name}+"
        message = 1000 * number + sent[name]
        headers = {
            **_JSON,
            "producer-id": str(number),
            "producer-epoch": "0",
            "producer-seq": str(sent[name]),
        }
        sent[name] += 1
        started = time.monotonic_ns()
        await self._request_until_done("POST", name, headers, b"%d" % message)
        client.add(name, "append", (message,), (), started)

    async def _read(self, client: Client, name: str, place: _Place, *, waits: bool) -> _Place:
        """Reads what follows a place, and returns the next one. A long poll waits for more."""
        started = time.monotonic_ns()
        path = f"/perdure/streams/{name}?offset={place.offset}"

        async def send(port: int) -> Response:
            if not waits:
                return await request(port, "GET", path)
            return await self._run.limited(
                lambda: request(port, "GET", f"{path}&live=long-poll"), _LONG_POLL_SECONDS
            )

        try:
            response = await self._run.balancer.send_to_any(send)
        except NoResponse:
            return place
        if response.status != 200:
            self._run.expect(response.status == 503, f"reading {name} gave {response}")
            return place
        messages: list[int] = response.json()
        is_all = "stream-up-to-date" in response.headers
        client.add(name, "read", (place.count,), (int(is_all), *messages), started)
        return _Place(response.headers["stream-next-offset"], place.count + len(messages))

    async def _request_until_done(
        self, method: str, name: str, headers: dict[str, str], body: bytes = b""
    ) -> None:
        response = await self._run.send_until_done(
            lambda port: request(port, method, f"/perdure/streams/{name}", body, headers)
        )
        self._run.expect(response.status in (200, 201, 204), f"{method} {name} gave {response}")

"""A rate limiter built on a virtual object: ``perdure dev examples/python/rate_limit.py``.

curl localhost:8080/Maps/locate --json '"1 Main Street"'
"""

from datetime import datetime, timedelta

from perdure import Object, Service, State, handler, now, sleep_until, state, step

PER_SECOND = 5


class Limit(Object):
    """Assigns a time slot to each caller. The key is the name of the API."""

    next_free: State[datetime | None] = state(None)

    @handler
    async def take_turn(self) -> datetime:
        """Returns immediately. The caller does the waiting, so this object is never blocked."""
        moment = now()
        turn = max(moment, self.next_free or moment)
        self.next_free = turn + timedelta(seconds=1 / PER_SECOND)
        return turn


@step
async def ask_map(address: str) -> tuple[float, float]:
    """A real application would call the rate-limited API here."""
    return 52.5, 13.4


maps = Service("Maps")


@maps.handler
async def locate(address: str) -> tuple[float, float]:
    await sleep_until(await Limit("maps").take_turn())
    return await ask_map(address)

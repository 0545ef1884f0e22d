"""Makes replays yield at random notifications, because they take no simulated time."""

import asyncio
import random
from unittest.mock import patch

from perdure.sdk.runtime.pacing import Pacing
from perdure.sdk.serving import endpoint

_YIELD_RATES = (0.1, 0.5, 1)
_PAUSES_S = (0, 0, 0.001, 0.004)


class RandomPacing(Pacing):
    """Derives its choices from the state of ``dice``, without drawing from it."""

    def __init__(self, dice):
        self.dice = random.Random(hash(dice.getstate()[1]))
        self._rate = self.dice.choice(_YIELD_RATES)

    def start_slice(self):
        return lambda: self.dice.random() < self._rate

    def schedule_slice(self, resume):
        asyncio.get_running_loop().call_later(self.dice.choice(_PAUSES_S), resume)


def random_replay_slices(dice):
    """Returns a context manager that applies to all endpoints that are created inside it."""
    pacing = RandomPacing(dice)
    return patch.object(endpoint, "Pacing", lambda _: pacing)

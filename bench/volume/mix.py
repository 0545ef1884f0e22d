"""The requests of the full node's workload, which the fill and the load generator share."""

import random
from collections.abc import Iterator
from typing import NamedTuple

from perdure.core.hashing import idempotent_service_partition_key, key_partition_key
from perdure.core.ids import partition_of
from perdure.proto.automatic_keys import make_key

CALLS_PER_OBJECT = 16


class Request(NamedTuple):
    """A call to a handler of ``bench/apps/stored_app.py``."""

    service: str
    handler: str
    key: str | None = None
    idempotency_key: str | None = None

    @property
    def path(self) -> str:
        return "/" + "/".join(filter(None, (self.service, self.key, self.handler)))

    @property
    def partition_key(self) -> int:
        if self.key is not None:
            return key_partition_key(self.key)
        assert self.idempotency_key is not None
        return idempotent_service_partition_key(self.service, self.idempotency_key)


class Mix:
    """Equal shares of workflows, automatic and random idempotency keys, and calls to objects.

    Args:
        stored: The number of stored invocations, which determines the number of objects.
    """

    def __init__(self, stored: int) -> None:
        self._objects = max(stored // CALLS_PER_OBJECT, 1)
        self._dice = random.Random()

    def draw(self, now_ms: int, partition: int = 0, partitions: int = 1) -> Request:
        """Returns a request that belongs to the given partition."""
        requests = self._of_kind(self._dice.getrandbits(2), now_ms)
        return next(r for r in requests if partition_of(r.partition_key, partitions) == partition)

    def _of_kind(self, kind: int, now_ms: int) -> Iterator[Request]:
        bits = self._dice.getrandbits
        while True:
            if kind == 0:
                yield Request("Flow", "run", f"{bits(128):032x}")
            elif kind == 1:
                yield Request("Bench", "steps", None, make_key(bits, time_ms=now_ms))
            elif kind == 2:
                yield Request("Bench", "steps", None, f"{bits(128):032x}")
            else:
                yield Request("Cart", "add", f"cart-{bits(64) % self._objects}")

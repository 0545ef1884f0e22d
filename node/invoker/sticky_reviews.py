"""Polls stopping workers for their sticky invocations, on behalf of all of a node's partitions."""

import asyncio
from collections.abc import Callable

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Worker
from perdure.proto.sticky_work import Outlook, StickyWork, decode_work
from perdure.proto.worker_slots import encode

# This delays a worker's exit, and any invocation whose host seemed to be missing.
REVIEW_INTERVAL_MS = 250

Reply = Callable[[list[tuple[bytes, Outlook]]], object]
Review = Callable[[Worker, StickyWork, Reply], None]
Send = Callable[[str, bytes], "asyncio.Future[bytes | None]"]
"""Starts a request to ``STICKY_PATH``. The result is the response's body, or None on failure."""


class StickyReviews:
    """Knows which stopping worker has offered to finish each sticky invocation."""

    def __init__(self) -> None:
        self._reviews: list[Review] = []
        self._offers: dict[Worker, set[bytes]] = {}
        self._polls: dict[Worker, object] = {}  # identifies each worker's latest poll

    def subscribe(self, review: Review) -> None:
        self._reviews.append(review)

    def unsubscribe(self, review: Review) -> None:
        self._reviews.remove(review)

    def finishers_of(self, invocation: InvocationId) -> list[Worker]:
        return [worker for worker, offered in self._offers.items() if invocation in offered]

    async def poll(self, worker: Worker, send: Send) -> None:
        """Reviews a worker's invocations until a request fails, or a new poll replaces this one."""
        token = self._polls[worker] = object()
        try:
            while (body := await send("GET", b"")) is not None and self._polls.get(worker) is token:
                work = decode_work(body)
                self._offers[worker] = set(work.invocations if work.is_finishing else ())
                for review in [*self._reviews]:
                    review(worker, work, lambda outlooks: send("POST", encode(outlooks)))
                await asyncio.sleep(REVIEW_INTERVAL_MS / 1000)
        except msgspec.DecodeError:
            return  # the worker then stops without waiting for a review
        finally:
            if self._polls.get(worker) is token:
                del self._polls[worker]
                self._offers.pop(worker, None)

"""An event loop in a background thread, for synchronous programs."""

import asyncio
import threading
from collections.abc import Coroutine
from typing import Any, TypeVar

from perdure.sdk.api.resources import close_resources
from perdure.sdk.runtime.slots import size_default_executor

T = TypeVar("T")


class ThreadRunner:
    """Runs coroutines from synchronous code, on an event loop in a background thread.

    Unlike with ``asyncio.Runner``, background tasks keep running between calls to ``run``.
    """

    def __init__(self, name: str) -> None:
        self.loop = asyncio.new_event_loop()
        size_default_executor(self.loop)
        self._thread = threading.Thread(target=self.loop.run_forever, name=name, daemon=True)
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine in the background thread, and blocks until the result is ready.

        Multiple threads can call this concurrently.
        """
        return asyncio.run_coroutine_threadsafe(work, self.loop).result()

    def close(self) -> None:
        self.run(close_resources())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()

"""An event loop whose clock a test can move forward, while its sockets are real."""

import asyncio


class SkippingLoop(asyncio.SelectorEventLoop):
    """An event loop that skips time on request."""

    _skipped_s = 0.0

    def time(self) -> float:
        return super().time() + self._skipped_s


async def skip(seconds: float) -> None:
    """Moves the running ``SkippingLoop`` forward, and runs the timers that become due."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SkippingLoop)
    loop._skipped_s += seconds
    await asyncio.sleep(1e-6)  # unlike 0, this waits behind the timers

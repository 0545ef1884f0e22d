"""A program that passes arguments to every kind of step and call, and records its journal."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from perdure import App, Gather, Retry, Service, step
from perdure.core.clock import SystemClock
from perdure.proto.frames import FrameReader, MessageType, encode_frame, is_command
from perdure.sdk.protocol import wire
from perdure.sdk.serving.replay import Recording, ReplayResult, replay


@step
async def deploy(region: str) -> None: ...


@step(retry=Retry(total=60))
async def deploy_soon(region: str) -> None: ...


@step(process=True)
def deploy_in_process(region: str) -> None: ...


@dataclass
class Region:
    name: str

    @step
    async def deploy(self) -> None: ...


@Service("Other", elsewhere=True).handler
async def other(region: str) -> None: ...


@Service("Batches", elsewhere=True).handler(gather=Gather(count=10, within="1s"))
async def batch(regions: list[str]) -> None: ...


WAYS: dict[str, Callable[[str], Any]] = {
    "step": deploy,
    "keyword": lambda name: deploy(region=name),
    "timed": deploy_soon,
    "once": step(once=object)(lambda db, region: None),
    "using": lambda name: deploy.using(timeout=5)(name),
    "method using": lambda name: Region(name).deploy.using(timeout=5)(),
    "process": deploy_in_process,
    "method": lambda name: Region(name).deploy(),
    "closure": lambda name: step(lambda: name)(),
    "default": lambda name: step(lambda region=name: region)(),
    "partial": lambda name: step(partial(deploy.function, name))(),
    "call": other,
    "send": other.send,
    "call to a host": lambda name: other.using(host=name)("same"),
    "send to a host": lambda name: other.using(host=name).send("same"),
    "batch": lambda name: batch.send([name]),
}


class FleetProgram:
    """Starts something for each name. ``record`` and ``replay`` stand for two deploys."""

    def __init__(self, start: Callable[[str], Any] = deploy, codec: Any = None) -> None:
        service, self.names, self.sent = Service("Fleet", elsewhere=True), "", b""

        @service.handler
        async def run() -> None:
            for name in self.names:
                start(name)
            await asyncio.Future()

        self.app, self.handler, self.entries = App(service, codec=codec), run, list[bytes]()

    def write(self, data: bytes) -> None:
        self.sent += data

    def close(self) -> None: ...

    @property
    def frames(self) -> bytes:
        start = wire.text(2, "inv_1test") + wire.number(3, len(self.entries) + 1)
        start += wire.number(1038, 1)  # supports_hosts
        head = encode_frame(MessageType.START, start) + encode_frame(MessageType.INPUT_COMMAND, b"")
        return head + b"".join(self.entries)

    def record(self, names: str) -> "FleetProgram":
        async def attempt() -> None:
            invocation = self.app.invoke(self.handler, 7, self, SystemClock())
            invocation.steps.begin = lambda _: False
            asyncio.get_running_loop().call_soon(invocation.feed, self.frames)
            await asyncio.sleep(0)
            while invocation.loop.is_paused:  # noqa: ASYNC110 - a second replay takes a few turns
                await asyncio.sleep(0)
            invocation.on_connection_lost()

        self.names, self.sent = names, b""
        asyncio.run(attempt())
        frames = FrameReader(1 << 20).feed(self.sent)
        self.entries += [encode_frame(f.type, f.payload) for f in frames if is_command(f.type)]
        return self

    def complete(self, results: str) -> "FleetProgram":
        """Records a result for each of the first steps."""
        for completion, result in enumerate(results, 1):
            payload = wire.number(1, completion) + wire.value(wire.VALUE, f'"{result}"'.encode())
            self.entries.append(encode_frame(MessageType.RUN_COMPLETION, payload))
        return self

    def replay(self, names: str) -> ReplayResult:
        self.names = names
        return asyncio.run(replay(self.app, Recording("Fleet", "run", 7, self.frames)))

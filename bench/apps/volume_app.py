"""The handlers that ``bench.volume`` calls: small calls of each kind, and large payloads."""

from perdure import Object, Service, Workflow, handler, state, step

bench = Service("Bench")


@step
async def same(number: int) -> int:
    return number


@step
async def same_text(text: str) -> str:
    return text


@step
async def same_bytes(content: bytes) -> bytes:
    return content


@bench.handler
async def steps(count: int) -> int:
    for number in range(count):
        await same(number)
    return count


@bench.handler
async def echo(text: str) -> str:
    return await same_text(text)


@bench.handler
async def relay(content: bytes) -> bytes:
    return await same_bytes(content)


class Flow(Workflow):
    @handler
    async def run(self, count: int) -> int:
        for number in range(count):
            await same(number)
        return count


class Counter(Object):
    total = state(0)

    @handler
    async def add(self, amount: int) -> int:
        self.total += amount
        return self.total

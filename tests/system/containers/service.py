"""The service at an address that the tests on Kubernetes register, with Restate's SDK."""

import restate
from examples.python.greeter import greeter
from examples.python.serving import serve

from perdure import streams

writer = restate.Service("Writer")


@writer.handler()
async def count(ctx: restate.Context, end: int) -> None:
    """Writes numbers to the stream of the invocation."""

    async def write() -> None:
        async with streams.open(ctx, piece="numbers") as out:
            for number in range(end):
                await out.send(number)

    await ctx.run_typed("write", write)


if __name__ == "__main__":
    serve([greeter, writer])

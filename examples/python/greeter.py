"""A minimal service. Run ``python -m examples.python.greeter`` and register http://localhost:9080."""

from datetime import timedelta

import restate
from examples.python.serving import serve

greeter = restate.Service("Greeter")


@greeter.handler()
async def greet(ctx: restate.Context, name: str) -> str:
    # The result is recorded, so it is replayed from the journal after a crash.
    greeting = await ctx.run_typed("compose", lambda: f"Hello, {name}")
    # The timer keeps running even if the service or the server is down.
    await ctx.sleep(timedelta(milliseconds=500))
    return f"{greeting}!"


if __name__ == "__main__":
    serve([greeter])

"""Handlers of Restate's SDK that publish: in a step that fails once, and by an ordinary call."""

import json

import restate

from perdure import streams

publisher = restate.Service("Publisher")
_failed: set[str] = set()


@publisher.handler()
async def speak(ctx: restate.Context, words: list[str]) -> str:
    async def say() -> str:
        is_first = ctx.request().id not in _failed
        async with streams.open(ctx, piece="words") as out:
            for word in words:
                await out.send(word.upper() if is_first else word)
            if is_first:
                _failed.add(ctx.request().id)
                await out.flush()
                raise ConnectionError("the model has hung up")
        return " ".join(words)

    await _note(ctx, "begin")
    said = await ctx.run_typed("say", say)
    await _note(ctx, "end")
    return said


async def _note(ctx: restate.Context, what: str) -> None:
    content = json.dumps({"messages": [{"note": what}]}).encode()
    await ctx.generic_call("perdure.Streams", "append", content)


app = restate.app([publisher])

"""Handlers that note what they get."""

import restate

log = restate.VirtualObject("Log")
mail = restate.Service("Mail")


@log.handler()
async def note(ctx: restate.ObjectContext, value: int) -> None:
    known = await ctx.get("notes", type_hint=list[int]) or []
    ctx.set("notes", [*known, value])


@log.handler(kind="shared")
async def read(ctx: restate.ObjectSharedContext) -> list[int]:
    return await ctx.get("notes", type_hint=list[int]) or []


@mail.handler()
async def send(ctx: restate.Context, value: dict[str, int]) -> None:
    source = ctx.request().headers.get("source", "")
    ctx.object_send(note, key=f"mail {source}", arg=value["order"])


APP = restate.app([log, mail])

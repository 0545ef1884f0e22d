"""An object that notes what it gets, in order."""

import restate
from restate.serde import BytesSerde

log = restate.VirtualObject("Log")
_RAW = {"accept": "*/*", "input_serde": BytesSerde()}


@log.handler(**_RAW)
async def note(ctx: restate.ObjectContext, value: bytes) -> None:
    headers = ctx.request().headers
    known = await ctx.get("notes", type_hint=list[str]) or []
    mark = " deleted" if headers.get("kafka.tombstone") else ""
    ctx.set("notes", [*known, f"{headers['kafka.offset']} {value.decode()}{mark}"])


@log.handler(kind="shared")
async def read(ctx: restate.ObjectSharedContext) -> list[str]:
    return await ctx.get("notes", type_hint=list[str]) or []


APP = restate.app([log])

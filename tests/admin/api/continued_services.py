"""Services of Restate's SDK in which a step fails once for each order, after a charge."""

from collections import Counter

import restate

shop = restate.Service("Shop")
mailer = restate.Service("Mailer")
attempts = Counter[tuple[str, str]]()


def attempt(kind: str, order: str) -> int:
    attempts[kind, order] += 1
    if kind == "mail" and attempts[kind, order] == 1:
        raise restate.TerminalError("the mail server is down")
    return attempts[kind, order]


@mailer.handler()
async def mail(ctx: restate.Context, order: str) -> int:
    return await ctx.run_typed("mail", attempt, kind="mail", order=order)


@shop.handler()
async def invoice(ctx: restate.Context, order: str) -> list[int]:
    charges = await ctx.run_typed("charge", attempt, kind="charge", order=order)
    return [charges, await ctx.service_call(mail, order)]


APP = restate.app([shop, mailer])

"""A program whose invocations can only be rerun or resumed by overriding a safety check."""

from perdure import Saga, Service, TerminalError, step

till = Service("Till")
cards = ["red", "green", "blue"]


@step
async def charge(card: str) -> str:
    return f"payment by {card}"


@step
async def refund(is_possible: bool) -> None:
    if not is_possible:
        raise TerminalError("the account is closed")


@step
async def ship() -> None:
    raise TerminalError("out of stock")


@till.handler
async def sell(can_refund: bool) -> None:
    async with Saga() as saga:
        await charge("red")
        saga.undo(refund, can_refund)
        await ship()


@till.handler
async def charge_all() -> None:
    for card in cards:
        await charge(card)
    if cards[0] == "red":
        cards.reverse()
        raise RuntimeError("the retry sees the cards in another order")

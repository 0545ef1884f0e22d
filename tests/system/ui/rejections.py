"""A program that catches a saga's retryable error, and so skips a refund."""

from perdure import Saga, Service, step

orders = Service("Rejections")


@step
async def refund() -> None:
    """Returns the customer's money."""


@orders.handler
async def order(postcode: str) -> str:
    try:
        async with Saga() as saga:
            saga.undo(refund)
            return f"shipped to {int(postcode)}"
    except ValueError:
        return "rejected"

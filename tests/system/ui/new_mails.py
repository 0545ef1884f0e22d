"""A new version of the shop's mails, with a mistake that fails every call."""

from perdure import Service

TEMPLATES = {"de": "Ihre Bestellung {order}"}

mails = Service("Mails")


@mails.handler
async def confirm(customer: str, order: str) -> str:
    return TEMPLATES["en"].format(order=order)

"""A transactional outbox in PostgreSQL: ``perdure dev examples/python/outbox.py``.

Create the outbox table as described in docs/postgres.md, and then run:

perdure databases put main host=localhost dbname=shop user=shop
perdure subscriptions create postgres://main/perdure_outbox service://Mail/confirm
psql shop -c "insert into perdure_outbox (handler, input)
  values ('Mail/confirm', '{\\"customer\\": \\"ada\\", \\"order\\": 17}')"
"""

from typing import Any

from perdure import Service, step

mail = Service("Mail")


def place_order(connection: Any, customer: str, order: int) -> None:
    """Stores an order with psycopg. The email is sent only if the transaction commits."""
    from psycopg.types.json import Json

    with connection.transaction():
        connection.execute("insert into orders values (%s, %s)", (order, customer))
        connection.execute(
            "insert into perdure_outbox (handler, input) values ('Mail/confirm', %s)",
            (Json({"customer": customer, "order": order}),),
        )


@mail.handler
async def confirm(customer: str, order: int) -> str:
    """Runs once for each committed order."""
    return await send(f"{customer}: your order {order} is on its way")


@step
async def send(text: str) -> str:
    """A real application would call its email provider here."""
    return text

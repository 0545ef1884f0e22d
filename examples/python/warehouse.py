"""Stock levels from a Kafka topic: ``perdure dev examples/python/warehouse.py``.

Each record's key is an article, and its value is the change in stock, such as ``-2``.

perdure kafka-clusters create main bootstrap.servers=localhost:9092
perdure subscriptions create kafka://main/movements service://Stock/move
curl -X POST localhost:8080/Stock/tea/look
"""

from perdure import Object, handler, state, step

LOW = 5


@step
async def order_more(article: str) -> None:
    """A real application would call the supplier's API here."""
    print(f"ordered more {article}")


class Stock(Object):
    """The stock of one article. Its records are processed in order, exactly once."""

    count = state(0)

    @handler
    async def move(self, change: int) -> None:
        before, self.count = self.count, self.count + change
        if before >= LOW > self.count:
            await order_more(self.key)

    @handler(shared=True)
    async def look(self) -> int:
        return self.count

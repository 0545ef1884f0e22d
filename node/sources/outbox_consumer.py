"""Hands an outbox's rows from one subscription to the next, so that each row has one reader.

Only a subscription's position records which of the remaining rows it has delivered. A removed
subscription therefore stays in the rules until it has deleted them, and its successors wait.
"""

from functools import partial

from msgspec.structs import replace

from perdure.engine.tables.ruleset import Subscription
from perdure.node.sources.consumer_ports import ReadingPorts
from perdure.node.sources.edits import finish_removal
from perdure.node.sources.outbox_rows import covers, find_predecessors
from perdure.node.sources.partition_consumer import PartitionConsumer
from perdure.node.sources.postgres import SOURCE_PARTITION, PostgresClient
from perdure.node.sources.statistics import SourcePartitionStatistics


class OutboxConsumer(PartitionConsumer):
    """Reads an outbox after the subscription's predecessors, and cleans up after its removal."""

    def __init__(
        self, id: str, subscription: Subscription, client: PostgresClient, ports: ReadingPorts
    ) -> None:
        super().__init__(id, subscription, SOURCE_PARTITION, client, ports)
        self._database = client

    def statistics(self) -> SourcePartitionStatistics:
        statistics = super().statistics()
        if statistics.waits_for:  # no rows would be delivered, whatever the policies
            return statistics
        warning = self._database.row_security.warning()
        return replace(statistics, waits_for=warning, policy_warning=warning)

    async def _read(self) -> None:
        if not self._subscription.is_removed:
            await super()._read()
            return
        # The position is final, because this partition has applied the pause.
        await self._database.delete_delivered(self._row().position)
        assert self._ports.change_rules is not None
        await self._ports.change_rules(
            partial(finish_removal, id=self._id, created=self._subscription.created)
        )

    async def _wait_for_turn(self) -> None:
        sink = self._subscription.sink
        while ids := [id for id, row in self._predecessors().items() if covers(row.sink, sink)]:
            self._waits_for = f"{ids[0]}, which read these rows before, is still being removed"
            self._capacity_freed.clear()
            await self._capacity_freed.wait()

    def _predecessors(self) -> dict[str, Subscription]:
        return find_predecessors(self._ports.store.ruleset.subscriptions, self._subscription)

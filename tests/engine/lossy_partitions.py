"""An engine harness whose partitions can lose the end of their logs."""

from tests.engine.engine_harness import EngineHarness, Partition

from perdure.core.ids import InvocationId
from perdure.engine.commands.commands import (
    DataLoss,
    RequestResults,
    SkipMessages,
    TrimOutbox,
    decode_command,
)
from perdure.engine.data_loss_recovery import may_skip, partitions_to_query
from perdure.engine.state_machine import Origin
from perdure.engine.tables.keys import split_outbox_key
from perdure.engine.tables.timers import inbound_counter


class LossyWorld(EngineHarness):
    """Two partitions. Messages are delivered as leaders do it (node/partition)."""

    def __init__(self) -> None:
        super().__init__(partition_count=2)

    def deliver_messages(self) -> int:
        carried = 0
        while rows := [
            (source, *split_outbox_key(key), message)
            for source in self.partitions
            for key, message in source.store.outbox.scan(b"", 1)
        ]:
            for source, number, sequence, message in rows:
                target = self.partitions[number]
                received = target.store.sequences.get(inbound_counter(source.number)) or 0
                if sequence > received + 1:
                    assert may_skip(target.store, source.number, sequence - 1)
                    self.propose(SkipMessages(source.number, sequence - 1), target)
                origin = Origin(source.number, sequence)
                self.propose(decode_command(message.payload), target, origin)
                self.propose(TrimOutbox(number, sequence), source)
                carried += 1
        return carried

    def lose(self, number: int, length: int, epoch: int = 1) -> None:
        """Keeps only the first ``length`` records of a partition, which continues from there."""
        log = self.partitions[number].log[:length]
        self.partitions[number] = Partition(number, 2)
        for record in log:
            self.partitions[number].apply(record)
        self.propose(DataLoss(epoch), self.partitions[number])

    def ask(self) -> None:
        """Requests missing results, as leaders do after a loss."""
        self.deliver_messages()
        for partition in self.partitions:
            ids = tuple(InvocationId(key) for key, _ in partition.store.invocations.scan(b"", 100))
            self.propose(RequestResults(ids), partition)
            self.propose(RequestResults((), partition.store.applied_lsn), partition)
            assert partitions_to_query(partition.store, 2) == {}
        self.deliver_messages()

"""The dependencies of a source's consumer.

Every leader creates these, but only a node with subscriptions imports the consumer itself.
"""

from collections.abc import Awaitable, Callable

import msgspec

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import PerdureError
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import Ingest
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.registry.catalogue import Catalogue
from perdure.node.ruleset.register import Ruleset
from perdure.node.sources.statistics import SourceCounters

Propose = Callable[[Ingest, Callable[[Outcome], None], Callable[[PerdureError], None]], None]
"""Proposes an ``Ingest`` command to the log. May raise ``PerdureError``.

Exactly one callback runs later: the first if the command is applied, or the second if it is lost.
"""
ChangeRules = Callable[[Callable[[Ruleset], Ruleset]], Awaitable[Ruleset]]
"""Applies an edit to the cluster rules. May raise ``PerdureError``."""


class ReadingPorts(msgspec.Struct, frozen=True):
    """The dependencies of a ``PartitionConsumer``, supplied by the node and the leader."""

    store: PartitionStore
    propose: Propose
    catalogue: Callable[[], Catalogue]
    clock: Clock
    entropy: Entropy
    counters: SourceCounters
    # Returns True if continuous backup is on, and has yet to save this LSN of the partition.
    is_awaiting_backup: Callable[[int], bool]
    # None if the rules never change.
    change_rules: ChangeRules | None = None

"""Warns about very long journals, and enforces the optional limit on their length.

Every attempt replays the whole journal, so a handler that loops forever gets slower each time it
resumes.
"""

from perdure.core.errors import JournalTooLong
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.limits import LONG_JOURNAL_ENTRIES
from perdure.core.structured_logging import logger
from perdure.engine.tables.invocations import Invoked, Queued, Suspended
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.cancellation import cancelled_at

log = logger("invoker")
_ADVICE = "call continue_as_new() in long loops"


class LongJournals:
    """Detects overly long journals in one partition.

    One invocation per handler is remembered as an example for operators. While that invocation is
    active, there are no further warnings about the handler. Callers can skip ``check`` if a journal
    is shorter than the ``watched_length`` attribute.
    """

    def __init__(self, entries_max: int | None = None) -> None:
        self._entries_max = entries_max
        self.watched_length = min(LONG_JOURNAL_ENTRIES, entries_max or LONG_JOURNAL_ENTRIES)
        self._examples: dict[str, InvocationId] = {}

    def check(
        self, store: PartitionStore, handler: str, id: InvocationId, length: int
    ) -> JournalTooLong | None:
        """Checks a journal's length against the warning threshold and the limit.

        The warning is logged once. Returns an error if the journal has reached the limit, and None
        otherwise. A cancelled invocation has no limit, so that its handler can clean up.
        """
        known = self._examples.get(handler)
        if length >= LONG_JOURNAL_ENTRIES and (known is None or not _is_active(store, known)):
            self._examples[handler] = id
            name = format_invocation_id(id)
            log.warning(
                "invoker.journal.long", id=name, handler=handler, entries=length, advice=_ADVICE
            )
        limit = self._entries_max
        if limit is None or length < limit or cancelled_at(store, id) is not None:
            return None
        return JournalTooLong(
            f"the journal has {length} entries, and invoker.journal-entries-max is {limit}. Raise "
            "the limit and resume the invocation, or cancel it"
        )

    def examples(self, store: PartitionStore) -> dict[str, str]:
        """Returns the ID of one active invocation for each handler that has a long journal."""
        return {
            handler: format_invocation_id(id)
            for handler, id in self._examples.items()
            if _is_active(store, id)
        }


def _is_active(store: PartitionStore, id: InvocationId) -> bool:
    row = store.invocations.get(id)
    if not isinstance(row, Invoked | Suspended | Queued):
        return False
    return row.spec.run is None or row.progress.journal_length >= LONG_JOURNAL_ENTRIES

"""Finds the labels that have a given value.

The label index hashes a label's name and value together, so it can't be searched by value alone.
The search therefore tries the value with each name that handlers declare, or that the partition's
newest failures and invocations have. Text of the form ``name=value`` is also tried as it is.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, islice

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.invocations.filters import Filter
from perdure.admin.api.invocations.index_merge import (
    START_SORT_KEY,
    invocation_at,
    sort_key_of_time,
    sort_keys_after,
    sort_keys_of_label,
    sort_keys_of_outcomes,
)
from perdure.core.labels import LABEL_METADATA
from perdure.engine.outcomes import OUTCOME_NAMES
from perdure.engine.tables.invocations import Invocation, Status
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.registry.model import Service

# Each name costs a seek in every partition, and the UI searches as the user types.
LABEL_NAMES_MAX = 32
# How many of a partition's newest failures, and of its newest invocations, supply names.
SAMPLED_ROWS = 50
# How many invocations with a label are examined for one that a restricted caller may see.
_EXAMINED_ROWS_MAX = 500
_FAILURES = tuple(each for each, name in OUTCOME_NAMES.items() if name != "succeeded")
_OLDEST = sort_key_of_time(0)


def find_labels(
    store: PartitionStore, services: Iterable[Service], text: str, caller: Caller
) -> Iterator[str]:
    """Yields ``name=value`` for each label of an invocation that ``caller`` may see."""
    names = dict[str, None]()
    for name in chain(_declared_names(services, caller), _recent_names(store)):
        names[name] = None
        if len(names) == LABEL_NAMES_MAX:
            break
    labels = [(name, text) for name in names]
    name, equals, value = text.partition("=")
    if equals:
        labels.insert(0, (name, value))
    for name, value in labels:
        criteria = Filter(labels=frozenset({(name, value)}), viewer=limited_viewer(caller))
        sort_keys = sort_keys_of_label(store, (name, value), START_SORT_KEY, _OLDEST)
        if any(map(criteria.admits, _read_rows(store, islice(sort_keys, _EXAMINED_ROWS_MAX)))):
            yield f"{name}={value}"


def _declared_names(services: Iterable[Service], caller: Caller) -> Iterator[str]:
    for service in services:
        for name, handler in service.handlers.items():
            keys = [key for key in handler.metadata if key.startswith(LABEL_METADATA)]
            if keys and caller.may(Permission.LOOK, service.name, name):
                yield from (key.removeprefix(LABEL_METADATA) for key in keys)


def _recent_names(store: PartitionStore) -> Iterator[str]:
    for sort_keys in (
        sort_keys_of_outcomes(store, _FAILURES, START_SORT_KEY, _OLDEST),
        sort_keys_after(store, Status, START_SORT_KEY, _OLDEST),
    ):
        for row in _read_rows(store, islice(sort_keys, SAMPLED_ROWS)):
            yield from (name for name, _ in row.spec.labels)


def _read_rows(store: PartitionStore, sort_keys: Iterable[bytes]) -> Iterator[Invocation]:
    for sort_key in sort_keys:
        if (row := store.invocations.get(invocation_at(sort_key))) is not None:
            yield row

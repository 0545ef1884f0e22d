"""Finds and reads the stored work that a version will have to continue, in small pages."""

from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import NamedTuple

import msgspec

from perdure.admin.problems.checks.scopes import Scope, has_other_versions
from perdure.admin.problems.node_components import NodeComponents
from perdure.core.errors import (
    Conflict,
    NotFound,
    PartitionUnavailable,
    PerdureError,
    Unprocessable,
)
from perdure.core.ids import (
    INVOCATION_ID_BYTES,
    InvocationId,
    first_partition_key,
    format_invocation_id,
    partition_key_of,
    partition_of,
)
from perdure.core.limits import INSPECTED_JOURNAL_BYTES_MAX, INSPECTION_ROWS_PER_ITERATION
from perdure.engine.tables.invocations import (
    Completed,
    Inboxed,
    Invocation,
    Scheduled,
    Started,
    Status,
    Suspended,
    status_key,
)
from perdure.engine.tables.keys import object_group, split_timer_key, state_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.schedules import schedule_key
from perdure.node.invoker.protocol.check_items import (
    read_journal,
    read_other_fields,
    read_schedules,
    read_state,
)
from perdure.node.invoker.session.session_statistics import find_idle_wait
from perdure.node.registry.model import Handler
from perdure.node.registry.versions import PROGRAM, Succession, succession_of
from perdure.proto.check import (
    Item,
    RegisteredHandler,
    RegisteredService,
    StoredJournal,
    StoredState,
)
from perdure.proto.check_exchange import service_of

# The sample of each service's state, over all partitions.
STATE_SAMPLE_COUNT = 1_000
# In the order in which invocations usually pass through them, so that few slip past a scan.
_UNFINISHED = (
    Status.SCHEDULED,
    Status.INBOXED,
    Status.QUEUED,
    Status.INVOKED,
    Status.SUSPENDED,
    Status.PAUSED,
)

Page = list[tuple[InvocationId, Invocation]]
ReadFailure = Callable[[InvocationId, Invocation], str]


class Work(NamedTuple):
    """An item to check."""

    item: Item
    key: Hashable
    # Returns whether a finding about the item still applies. It must not retain the item.
    is_current: Callable[[], bool]
    size: int = 0
    is_too_large: bool = False


class WorkReader:
    """Reads the work in a scope. It raises ``PerdureError`` if the node loses a partition."""

    def __init__(self, node: NodeComponents, scope: Scope, read_failure: ReadFailure) -> None:
        self._gateway, self._registry = node.runtime.gateway, node.registry
        self._scope = scope
        self._read_failure = read_failure
        self._inherits: dict[tuple[str | None, str, str], bool] = {}
        count = self._gateway.partition_count
        self._partition_keys = [first_partition_key(each, count) for each in scope.partitions]
        deployments = node.registry.registry.deployments
        self._deployment = deployments[scope.deployment]
        self._has_predecessor = bool(scope.trial) or has_other_versions(
            scope.deployment, scope.services, deployments.values()
        )
        # If there is no other version, everything since this one appeared was meant for it.
        self._created_before_ms = (
            node.runtime.clock.now_ms() + 1
            if self._has_predecessor
            else self._deployment.created_at_ms
        )

    def next_to_wake(self) -> Iterator[Page]:
        """Yields each handler's next sleeper in each partition, which takes no scan."""
        for partition_key in self._partition_keys if self._has_predecessor else ():
            store = self._store(partition_key)
            timers = islice(store.timers.heads(), INSPECTION_ROWS_PER_ITERATION)
            yield self._select(store, [split_timer_key(each)[2] for each in timers])

    def unfinished(self) -> Iterator[Page]:
        """Yields the invocations that the version inherits. A page may be empty."""
        for partition_key in self._partition_keys:
            for status in _UNFINISHED:
                lower = status_key(status, 0, InvocationId(b""))
                upper = status_key(status, self._created_before_ms, InvocationId(b""))
                # The store may be replaced between pages.
                while keys := _read_index(store := self._store(partition_key), lower, upper):
                    lower = keys[-1] + b"\0"
                    ids = [InvocationId(key[-INVOCATION_ID_BYTES:]) for key in keys]
                    yield self._select(store, ids)

    async def read_invocation(self, id: InvocationId) -> Work | None:
        """Returns an invocation's journal, or None if it no longer needs a check."""
        store = self._store(partition_key_of(id))
        if not (page := self._select(store, [id])):
            return None
        [(_, row)] = page
        target, is_too_large = row.spec.target, False
        item = StoredJournal(format_invocation_id(id), target.service, target.handler, 0, b"")
        failure = (
            "" if isinstance(row, Scheduled | Inboxed | Suspended) else self._read_failure(id, row)
        )
        command_count = row.progress.command_count if isinstance(row, Started) else 1
        is_current = partial(self._is_unresolved, id, row.spec.accepted_lsn, command_count)
        idle_wait = find_idle_wait(self._gateway.session_of(id))
        try:
            item = await read_journal(store, self._registry.catalogue, id, failure, idle_wait)
        except NotFound:
            return None
        except Unprocessable:
            is_too_large = True
        except Conflict:  # no version has the handler, which the checker reports without a journal
            pass
        size = len(item.frames)
        return Work(item, id, is_current, size, is_too_large or size > INSPECTED_JOURNAL_BYTES_MAX)

    def state_and_schedules(self) -> Iterator[list[Work]]:
        """Yields batches with a sample of each service's state, and with all schedules."""
        services = self._deployment.services
        keyed = [
            name
            for name in services
            if name in self._scope.services and services[name].type.is_keyed
        ]
        limit = max(STATE_SAMPLE_COUNT // self._gateway.partition_count, 1)
        for partition_key in self._partition_keys if self._has_predecessor else ():
            for service in keyed:
                yield from self._sample_state(partition_key, service, limit)
            for each in read_schedules(store := self._store(partition_key)):
                is_ours = service_of(each) in self._scope.services
                yield (
                    [self._watch(partition_key, each, _hash_schedule, each.name)] if is_ours else []
                )
                self._require_store(partition_key, store)

    def interfaces(self) -> Iterator[RegisteredService]:
        """Yields the services that the code of a trial would replace.

        They are the same on every node, so only the first partition's leader reports them.
        """
        if not self._scope.trial or 0 not in self._scope.partitions:
            return
        registry, program = self._registry.registry, self._deployment.metadata.get(PROGRAM)
        for name, service in self._deployment.services.items():
            owner = registry.deployments.get(registry.latest.get(name, ""))
            if owner is not None and owner.metadata.get(PROGRAM) == program:
                handlers = [*map(_describe_handler, service.handlers.values())]
                yield RegisteredService(name, service.type.value, handlers)

    def _sample_state(self, partition_key: int, service: str, limit: int) -> Iterator[list[Work]]:
        def watch(state: StoredState) -> Work:
            return self._watch(partition_key, state, _hash_state, service, state.key, state.name)

        values, after = read_state(store := self._store(partition_key), service, limit=limit)
        yield [*map(watch, values)]
        if after is not None:
            self._require_store(partition_key, store)
            for each in read_other_fields(store, service, after):
                yield [watch(each)]
                self._require_store(partition_key, store)

    def _require_store(self, partition_key: int, store: PartitionStore) -> None:
        if self._store(partition_key) is not store:
            raise PartitionUnavailable("the partition's tables were replaced")

    def _store(self, partition_key: int) -> PartitionStore:
        partition = partition_of(partition_key, self._gateway.partition_count)
        if not self._gateway.leads(partition):  # a follower has tables too
            raise PartitionUnavailable(f"this node no longer leads partition {partition}")
        return self._gateway.store(partition_key)

    def _select(self, store: PartitionStore, ids: Iterable[InvocationId]) -> Page:
        page: Page = []
        for id in ids:
            row = store.invocations.get(id)
            if row is None or isinstance(row, Completed):
                continue
            pin = None if isinstance(row, (Scheduled, Inboxed)) else row.progress.pin
            target = row.spec.target
            key = pin.deployment_id if pin else None, target.service, target.handler
            if (is_inherited := self._inherits.get(key)) is None:
                is_inherited = self._inherits[key] = self._is_inherited(*key)
            if is_inherited:
                page.append((id, row))
        return page

    def _is_inherited(self, pinned: str | None, service: str, handler: str) -> bool:
        scope = self._scope
        if service not in scope.services or (pinned == scope.deployment and not scope.trial):
            return False
        return (
            succession_of(self._registry.registry, pinned, service, handler) is Succession.FOLLOWS
        )

    def _is_unresolved(self, id: InvocationId, accepted_lsn: int, command_count: int) -> bool:
        """Returns whether a run is unfinished, and hasn't made progress on the checked version."""
        try:
            row = self._store(partition_key_of(id)).invocations.get(id)
        except PerdureError:  # the new leader reports it
            return False
        if row is None or isinstance(row, Completed) or row.spec.accepted_lsn != accepted_lsn:
            return False
        if not isinstance(row, Started) or (pin := row.progress.pin) is None:
            return True
        return (
            pin.deployment_id != self._scope.deployment
            or row.progress.command_count == command_count
        )

    def _watch(
        self, partition_key: int, item: Item, read_hash: Callable[..., int], *names: str
    ) -> Work:
        """Returns work whose finding applies until ``read_hash(store, *names)`` changes."""
        original = read_hash(self._store(partition_key), *names)

        def is_current() -> bool:
            try:
                return read_hash(self._store(partition_key), *names) == original
            except PerdureError:  # the new leader reports it
                return False

        return Work(item, (partition_key, names), is_current)


def _describe_handler(handler: Handler) -> RegisteredHandler:
    rules = handler.input
    description = "*/*" if rules.is_open else rules.content_type or "none"
    schema = msgspec.json.decode(rules.json_schema or b"{}")
    return RegisteredHandler(handler.name, description, schema, handler.metadata)


def _read_index(store: PartitionStore, lower: bytes, upper: bytes) -> list[bytes]:
    first = store.statuses.scan(lower, 1)  # most ranges are empty
    if not first or first[0][0] >= upper:
        return []
    rows = store.statuses.scan(lower, INSPECTION_ROWS_PER_ITERATION)
    return [key for key, _ in rows if key < upper]


def _hash_state(store: PartitionStore, service: str, key: str, name: str) -> int:
    entry = store.state.get(object_group(service, key), state_suffix(name.encode()))
    return hash(entry and entry.value)


def _hash_schedule(store: PartitionStore, name: str) -> int:
    row = store.schedules.get(schedule_key(name))
    return hash(row and (row.definition.call, row.definition.input))

"""Access to all partitions for ingress and admin: propose commands, wait for results, read tables.

All methods are called on the event loop and return at once; results arrive in callbacks on the same
loop. So a partition that another node leads has the same interface. All errors are
``PerdureError``. After an error the caller may send the same command again, because commands carry
their ids.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from perdure.core.errors import PerdureError
from perdure.core.hashing import service_bucket_partition_key
from perdure.core.ids import InvocationId, PartitionId, partition_key_of, partition_of
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import Command
from perdure.engine.invocations.admission import expires_at_ms
from perdure.engine.invocations.workflow_uses import group_in_latest_use, resolve_key
from perdure.engine.tables.invocations import Completed, Inboxed, Invoked, Result, Scheduled, Target
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.invocation_session import InvocationSession
from perdure.node.partition.leader import Leader
from perdure.node.partition.pending_admissions import Waiter
from perdure.node.partition.processor import OnApplied, OnLost, Processor


class LocalPartition(msgspec.Struct, frozen=True):
    """A partition's processor and leader on this node.

    Among several nodes another one may lead the partition: see ``Leader.is_leading``.
    """

    processor: Processor
    leader: Leader


class FoundInvocation(msgspec.Struct, frozen=True):
    """An invocation's target, and its result if it has ended.

    ``expires_at_ms``: when the result is deleted. ``is_started``: an attempt has begun.
    ``id``: the invocation that a workflow's key was resolved to, if the lookup was by key.
    """

    target: Target
    result: Result | None
    expires_at_ms: int
    is_started: bool
    id: InvocationId | None = None


OnFound = Callable[[FoundInvocation | PerdureError | None], None]
"""Gets an invocation, None if it is unknown, or the error if no leader could be asked."""

OnHolderFound = Callable[[InvocationId | PerdureError | None], None]
"""Gets the holder of a unique key, None if it is free, or the error if no leader could be asked."""

Cancel = Callable[[], None]
"""Ends a wait: its callback is no longer called."""


AdviseClient = Callable[[str, int], bytes]
"""Returns ``BUCKETS_HEADER`` for a service and the partition key of a call, or nothing."""

ChoosePartitionKey = Callable[[str, int], int]
"""Returns the partition key of a call that any partition may run, for its service and a random
bucket."""


class Gateway(Protocol):
    """Interface to the partitions: ``LocalGateway`` on a single node, ``RoutedGateway`` in a
    cluster."""

    @property
    def partition_count(self) -> int: ...

    def leads(self, partition: PartitionId) -> bool:
        """Returns True if this node leads the partition, so that ``store`` and ``session_of`` are
        current."""
        ...

    async def confirm(self, partition: PartitionId) -> None:
        """Waits until it is certain that ``store`` has all that was acknowledged before this call.

        Raises:
            PartitionUnavailable: another node may lead the partition.
        """
        ...

    def halted(self) -> list[PartitionId]:
        """Returns the partitions that stopped after a broken invariant. They reject all
        requests."""
        ...

    def check_version(self, version: int, feature: str) -> None:
        """Checks that the cluster can use a feature, such as "concurrency rules".

        ``version`` is the apply version that the feature began with.

        Raises:
            NotImplementedHere: some nodes don't know the version yet, or the upgrade is held.
        """
        ...

    @property
    def choose_partition_key(self) -> ChoosePartitionKey: ...

    @property
    def advise(self) -> AdviseClient | None:
        """None if this node leads all partitions."""
        ...

    def propose(
        self,
        command: Command,
        partition_key: int,
        on_applied: OnApplied,
        on_lost: OnLost,
        *,
        is_awaited: bool = False,
    ) -> None:
        """Has the partition of ``partition_key`` apply a command.

        Exactly one callback is called, once. ``is_awaited``: the caller will wait for the result of
        this ``Invoke`` as soon as it is applied.

        Raises:
            PartitionUnavailable, Overloaded, RecordTooLarge, OutcomeUnknown: the command was not
                accepted.
        """
        ...

    def wait(self, invocation: InvocationId, waiter: Waiter) -> Cancel:
        """Calls ``waiter`` when the invocation ends. It must not have ended yet.

        Raises:
            PartitionUnavailable: this node can't learn when it ends.
        """
        ...

    def look_up(
        self,
        invocation: InvocationId,
        on_found: OnFound,
        is_key: bool = False,
    ) -> None:
        """Calls ``on_found`` with the invocation, or with None if it is unknown or its result has
        expired. ``is_key``: the id is derived from a workflow's key, and stands for its latest use.
        """
        ...

    def look_up_holder(
        self,
        partition_key: int,
        digest: bytes,
        on_found: OnHolderFound,
        workflow: InvocationId | None = None,
    ) -> None:
        """Calls ``on_found`` with the invocation that has a unique key. See ``find_holder``."""
        ...

    def store(self, partition_key: int) -> PartitionStore:
        """Returns the tables with a partition key. Read them at once: any later callback may change
        them."""
        ...

    def session_of(self, invocation: InvocationId) -> InvocationSession | None:
        """Returns the invocation's running session for display, or None."""
        ...

    def lacks_worker(self, invocation: InvocationId, handler: str) -> bool:
        """Returns whether no worker is connected for the invocation's handler."""
        ...

    def is_host_missing(self, invocation: InvocationId, row: Invoked) -> bool:
        """Returns whether the invocation is queued for a host that has no worker for it."""
        ...


class LocalGateway:
    """The gateway of a single node, which leads every partition."""

    def __init__(
        self,
        partitions: Sequence[LocalPartition],
        place: ChoosePartitionKey = service_bucket_partition_key,
    ) -> None:
        self._partitions = partitions
        self.choose_partition_key = place
        self.advise: AdviseClient | None = None
        self.check_hold: Callable[[int, str], None] = lambda _version, _feature: None

    @property
    def partition_count(self) -> int:
        return len(self._partitions)

    def leads(self, partition: PartitionId) -> bool:
        return True

    async def confirm(self, partition: PartitionId) -> None:
        """Does nothing: no other node can lead."""

    def halted(self) -> list[PartitionId]:
        processors = (led.processor for led in self._partitions)
        return [processor.partition for processor in processors if processor.halted is not None]

    def check_version(self, version: int, feature: str) -> None:
        """A single node uses the latest version that it knows, unless its upgrade is held."""
        self.check_hold(version, feature)

    def propose(
        self,
        command: Command,
        partition_key: int,
        on_applied: OnApplied,
        on_lost: OnLost,
        *,
        is_awaited: bool = False,
    ) -> None:
        self._partition_of(partition_key).leader.propose(
            command, partition_key, on_applied, on_lost, is_awaited
        )

    def wait(self, invocation: InvocationId, waiter: Waiter) -> Cancel:
        return self._partition_of(partition_key_of(invocation)).leader.wait(invocation, waiter)

    def look_up(
        self,
        invocation: InvocationId,
        on_found: OnFound,
        is_key: bool = False,
    ) -> None:
        on_found(find_led(self._partition_of(partition_key_of(invocation)), invocation, is_key))

    def look_up_holder(
        self,
        partition_key: int,
        digest: bytes,
        on_found: OnHolderFound,
        workflow: InvocationId | None = None,
    ) -> None:
        on_found(find_holder(self.store(partition_key), digest, workflow))

    def store(self, partition_key: int) -> PartitionStore:
        return self._partition_of(partition_key).processor.store

    def session_of(self, invocation: InvocationId) -> InvocationSession | None:
        return self._partition_of(partition_key_of(invocation)).leader.invoker.session_of(
            invocation
        )

    def lacks_worker(self, invocation: InvocationId, handler: str) -> bool:
        return self._partition_of(partition_key_of(invocation)).leader.invoker.lacks_worker(handler)

    def is_host_missing(self, invocation: InvocationId, row: Invoked) -> bool:
        invoker = self._partition_of(partition_key_of(invocation)).leader.invoker
        return invoker.is_host_missing(invocation, row)

    def _partition_of(self, partition_key: int) -> LocalPartition:
        partition: PartitionId = partition_of(partition_key, len(self._partitions))
        return self._partitions[partition]


async def propose_and_wait(gateway: Gateway, command: Command, partition_key: int) -> Outcome:
    """Proposes a command to its partition; returns the outcome once it is applied.

    Raises:
        PerdureError: the command was rejected, or its outcome can't be known here.
    """
    applied: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()

    def on_applied(outcome: Outcome) -> None:
        if not applied.done():
            applied.set_result(outcome)

    def on_lost(error: PerdureError) -> None:
        if not applied.done():
            applied.set_exception(error)

    gateway.propose(command, partition_key, on_applied, on_lost)
    return await applied


def find_holder(
    store: PartitionStore, digest: bytes, workflow: InvocationId | None
) -> InvocationId | None:
    """Returns the newest unfinished invocation with a unique key, or None if the key is free.

    A successor takes precedence, so that a client finds the replacement that it has just sent.
    For a workflow's handler, ``workflow`` is the id that is derived from the workflow's key.
    """
    if workflow is not None:
        digest = group_in_latest_use(store, workflow, digest)
    holder = store.unique.get(digest)
    return None if holder is None else holder.successor or holder.invocation


def find_led(
    local: LocalPartition, invocation: InvocationId, is_key: bool = False
) -> FoundInvocation | None:
    """Returns an invocation of a partition that this node leads, as ``find_invocation`` does."""
    if is_key:
        latest = resolve_key(local.processor.store, invocation)
        lookup = None if latest is None else find_led(local, latest)
        return None if lookup is None else msgspec.structs.replace(lookup, id=latest)
    session = local.leader.invoker.session_of(invocation)
    return find_invocation(local.processor.store, invocation, session)


def find_invocation(
    store: PartitionStore, invocation: InvocationId, session: InvocationSession | None = None
) -> FoundInvocation | None:
    """Returns an invocation from the tables, or None if it is unknown or its result has expired.

    ``session``: the running one. At first, only that shows that an attempt has begun.
    """
    row = store.invocations.get(invocation)
    match row:
        case None:
            return None
        case Completed():
            result = store.results.get(invocation)
            if result is None:
                return None
            return FoundInvocation(row.spec.target, result, expires_at_ms(row), True)
        case Scheduled() | Inboxed():
            return FoundInvocation(row.spec.target, None, 0, False)
        case Invoked() if row.progress.pin is None and not row.progress.event_count:
            is_started = session is not None and session.attempt_count > 0
            return FoundInvocation(row.spec.target, None, 0, is_started)
        case _:
            return FoundInvocation(row.spec.target, None, 0, True)

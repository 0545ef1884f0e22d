"""Converts source records to ``Invoke`` commands, and parks those that can't be converted."""

from functools import lru_cache

import msgspec

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import BadRequest
from perdure.core.hashing import key_partition_key, source_record_uuid
from perdure.core.ids import make_invocation_id
from perdure.core.limits import KEY_BYTES_MAX, MESSAGE_BYTES_MAX, MIB
from perdure.engine.commands.commands import Invoke
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.sources import sample_sink
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import HandlerKind, Source, SourceKind, Target
from perdure.engine.tables.ruleset import Subscription
from perdure.engine.tables.sources import ParkedRecord, partition_key_of_source
from perdure.engine.tables.workflow_uses import handler_kind
from perdure.node.registry import unique
from perdure.node.registry.callee import find_long_key, new_invocation_id
from perdure.node.registry.calls import add_options, enter_pools
from perdure.node.registry.catalogue import Catalogue, Route
from perdure.node.registry.coalescing import CoalescedCall, CoalescingRule
from perdure.node.registry.pool_members import HandlerPools
from perdure.node.sources.interface import SourceRecord

# Larger records are parked without their value, provided that the source retains a copy.
SOURCE_PARKED_BYTES_MAX = 1 * MIB


SUBSCRIPTION_HEADER = "restate.subscription.id"
"""The header that tells a handler which subscription called it.

The name is the one used by Restate's server, which existing handlers rely on.
"""
_RESERVED = ("x-restate-", "x-perdure-", "restate.")
"""Prefixes of headers that are stripped from records, because only the server may set them."""


class Callee(msgspec.Struct, frozen=True):
    """A subscription's target handler, with its current route, batching rule and pools."""

    service: str
    handler: str
    route: Route
    coalescing_rule: CoalescingRule | None
    pools: HandlerPools | None


def find_callee(catalogue: Catalogue, service: str, handler: str) -> Callee | None:
    """Looks up a handler, returning None if it isn't registered."""
    route = catalogue.latest(service, handler)
    if route is None:
        return None
    rule, pools = catalogue.coalescing_rule(service, handler), catalogue.pools_of(service, handler)
    return Callee(service, handler, route, rule, pools)


class RecordCalls:
    """Builds ``Invoke`` commands from a source partition's records."""

    def __init__(
        self,
        id: str,
        subscription: Subscription,
        source_partition: str,
        clock: Clock,
        entropy: Entropy,
    ) -> None:
        self._id = id
        self._source_partition = source_partition
        self._clock = clock
        self._entropy = entropy
        self._created = subscription.created
        # The seek version is part of the ID, so that records replayed after a seek run again.
        self._series = f"{subscription.created}.{subscription.seek_version}"
        self._source = Source(SourceKind.SUBSCRIPTION, target=id)
        self._partition_key = partition_key_of_source(id, source_partition)

    def make(self, callee: Callee, record: SourceRecord, era: int | None) -> Invoke:
        """Builds the ``Invoke`` command for a record, with a deterministic invocation ID.

        To allow backpressure, the invocation reports when it completes, unless ``era`` is None.

        Raises:
            ValueError: The record can't be converted to a call.
        """
        if record.problem:
            raise ValueError(record.problem)
        kind = callee.route.reusable_kind or callee.route.handler.kind
        key = None if kind == HandlerKind.SERVICE else read_key(record.key)
        target, coalescing = Target(callee.service, callee.handler, key, kind), None
        if kind == HandlerKind.WORKFLOW_RUN:
            id = new_invocation_id(target, None, self._clock, self._entropy)
        else:
            names = (self._id, self._series, self._source_partition, record.id)
            uuid = source_record_uuid(record.created_at_ms, *names)
            # Keyless calls run in the partition that reads them, which saves a message.
            partition_key = self._partition_key if key is None else key_partition_key(key)
            if callee.coalescing_rule is not None:
                partition_key, coalescing = _coalesce(callee, callee.coalescing_rule, record)
            id = make_invocation_id(partition_key, uuid)
        completion_ms, journal_ms = callee.route.effective.retention(handler_kind(kind), False)
        headers = [(SUBSCRIPTION_HEADER, self._id)]
        headers += [each for each in record.headers if not _is_reserved(each[0])]
        input = input_entry(headers, record.value or b"")
        if len(input) > MESSAGE_BYTES_MAX:
            raise ValueError(
                f"it is {len(input)} bytes, but a handler's input is limited to {MESSAGE_BYTES_MAX}"
            )
        sink = None
        if era is not None:
            sink = sample_sink(self._id, self._source_partition, self._created, era)
        command = Invoke(
            id=id,
            target=target,
            source=self._source,
            sink=sink,
            execute_at_ms=0,
            idempotency_key=None,
            completion_retention_ms=completion_ms,
            journal_retention_ms=journal_ms,
            input=input,
            coalescing=coalescing,
        )
        route = callee.route
        is_unique = unique.METADATA in route.handler.metadata
        if callee.pools is None and route.call_options is None and not is_unique:
            return command
        fields, body = {name.lower(): text for name, text in headers}, record.value or b""
        if is_unique or route.call_options is not None:
            try:
                if is_unique:
                    command = unique.claim_key(command, route.handler, fields, body)
                if route.call_options is not None:
                    command = add_options(command, route, fields, body, self._clock.now_ms())
            except BadRequest as error:
                raise ValueError(error.message) from error
        return command if callee.pools is None else enter_pools(command, callee.pools, fields, body)


@lru_cache(maxsize=256)
def _is_reserved(header: str) -> bool:
    return header.lower().startswith(_RESERVED)


def _coalesce(
    callee: Callee, rule: CoalescingRule, record: SourceRecord
) -> tuple[int, CoalescingOptions]:
    """Assigns a record to a group of calls for batching or debouncing.

    Returns the group's partition key, and the coalescing options for the ``Invoke`` command.

    Raises:
        ValueError: The record can't be part of a batch.
    """
    try:
        return rule.assign_group(
            CoalescedCall(
                service=callee.service,
                handler=callee.handler,
                input=record.value or b"",
                headers={name.lower(): text for name, text in record.headers},
                flow=None,
            )
        )
    except BadRequest as error:
        raise ValueError(error.message) from error


def read_key(key: bytes | None) -> str:
    """Decodes a record's key for use as an object or workflow key.

    Raises:
        ValueError: The key is missing, is not valid UTF-8, or is too long.
    """
    if not key:
        raise ValueError("it has no key, but the handler needs one")
    try:
        text = key.decode()
    except UnicodeDecodeError as error:
        raise ValueError("its key isn't valid UTF-8") from error
    if (problem := find_long_key(text, None)) is not None:
        raise ValueError(problem)
    return text


def park(
    record: SourceRecord, reason: str, now_ms: int, *, is_kept: bool = True
) -> ParkedRecord | None:
    """Converts a source record to a parked record, noting why no call could be made.

    If the source retains the original (``is_kept``), a large record is parked without its value and
    headers. Otherwise, nothing may be omitted, so this returns None for an oversized record.
    """
    size = len(record.key or b"") + len(record.value or b"")
    size += sum(len(name) + len(text) for name, text in record.headers)
    if not is_kept and size > MESSAGE_BYTES_MAX:
        return None
    if is_kept and size > SOURCE_PARKED_BYTES_MAX:
        key = (record.key or b"")[:KEY_BYTES_MAX]
        return ParkedRecord(record.id, reason, now_ms, key, None, (), is_cut=True)
    return ParkedRecord(record.id, reason, now_ms, record.key, record.value, record.headers)


def unpark(row: ParkedRecord) -> SourceRecord:
    """Converts a parked record back to a source record."""
    return SourceRecord(row.id, row.key, row.value, row.headers, row.parked_at_ms)

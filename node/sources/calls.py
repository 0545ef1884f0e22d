"""Converts source records to ``Invoke`` commands, and parks those that can't be converted."""

from functools import lru_cache

import msgspec

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import BadRequest
from perdure.core.hashing import hash_parts, key_partition_key, source_record_uuid
from perdure.core.ids import make_invocation_id, parse_invocation_id
from perdure.core.limits import KEY_BYTES_MAX, MESSAGE_BYTES_MAX, MIB
from perdure.engine.commands.commands import Invoke
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.sources import sample_sink
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import FlowControl, HandlerKind, Source, SourceKind, Target
from perdure.engine.tables.ruleset import Subscription
from perdure.engine.tables.sources import ParkedRecord
from perdure.engine.tables.workflow_uses import handler_kind
from perdure.node.registry import unique
from perdure.node.registry.call_options import OPTION_HEADERS
from perdure.node.registry.callee import find_long_key, new_invocation_id
from perdure.node.registry.calls import add_options, enter_pools, read_flow
from perdure.node.registry.catalogue import Catalogue, Route
from perdure.node.registry.coalescing import CoalescedCall, CoalescingRule
from perdure.node.registry.pool_members import PRIORITY_HEADER, HandlerPools
from perdure.node.sources.interface import SourceRecord
from perdure.node.sources.outbox_records import UNREADABLE_HEADERS, read_send
from perdure.proto.input_declarations import SENDER_HEADER, is_same
from perdure.proto.outbox import RESERVED_PREFIXES, SendOptions
from perdure.proto.withheld_headers import WITHHELD_HEADER, read_withheld, withhold
from perdure.proto.workflow_keys import describe_empty_key

# Larger records are parked without their value, provided that the source retains a copy.
SOURCE_PARKED_BYTES_MAX = 1 * MIB


SUBSCRIPTION_HEADER = "restate.subscription.id"
"""The header that tells a handler which subscription called it.

The name is the one used by Restate's server, which existing handlers rely on.
"""
_NO_OPTIONS = SendOptions()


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
        self._is_outbox = subscription.source.startswith("postgres:")
        self._created = subscription.created
        # The seek version is part of the ID, so that records replayed after a seek run again.
        self._series = f"{subscription.created}.{subscription.seek_version}"
        self._source = Source(SourceKind.SUBSCRIPTION, target=id)
        # Keyless calls run in the partition that reads them, which saves a message. A whole table's
        # handlers are spread out instead, because each ``handler_part`` has its own hash.
        self._partition_key = hash_parts(id, source_partition)

    def make(self, callee: Callee, record: SourceRecord, era: int | None) -> Invoke:
        """Builds the ``Invoke`` command for a record, with a deterministic invocation ID.

        To allow backpressure, the invocation reports when it completes, unless ``era`` is None.

        Raises:
            ValueError: The record can't be converted to a call.
        """
        if record.problem:
            raise ValueError(record.problem)
        try:
            if not self._is_outbox:
                headers = [each for each in record.headers if not _is_reserved(each[0])]
                command = self._make(callee, record, headers, era)
                return self._add_options(command, callee, headers, record.value or b"")
            return self._make_send(callee, *read_send(record), era)
        except BadRequest as error:
            raise ValueError(error.message) from error

    def _make_send(
        self, callee: Callee, record: SourceRecord, options: SendOptions, era: int | None
    ) -> Invoke:
        """Builds the command for an outbox row, which has the options of an ordinary send."""
        _check_send(callee, options)
        headers, inputs = [*record.headers], callee.route.inputs
        # The sender's declaration is worth storing only if it differs from the handler's.
        if options.declaration and inputs and not is_same(options.declaration, inputs[-1].declared):
            headers.append((SENDER_HEADER, options.declaration))
        flow = read_flow(options.scope, options.limit_key, dict(headers).get(PRIORITY_HEADER))
        if options.delay_ms or options.idempotency_key is not None:
            # As samples, these would stall the subscription: a delayed call until it is due, and
            # duplicates forever, because their invocation reports only one of their completions.
            era = None
        command = self._make(callee, record, headers, era, options, flow)
        body = record.value or b""
        command = self._add_options(command, callee, headers, body, options.sent_at_ms)
        if options.sender and command.coalescing and command.coalescing.on_conflict:
            source = Source(SourceKind.SUBSCRIPTION, parse_invocation_id(options.sender), self._id)
            return msgspec.structs.replace(command, source=source)
        return command

    def _make(
        self,
        callee: Callee,
        record: SourceRecord,
        headers: list[tuple[str, str]],
        era: int | None,
        options: SendOptions = _NO_OPTIONS,
        flow: FlowControl | None = None,
    ) -> Invoke:
        kind = callee.route.reusable_kind or callee.route.handler.kind
        key = None if kind == HandlerKind.SERVICE else read_key(record.key)
        if key == "" and callee.route.refuses_empty_key:
            raise ValueError(describe_empty_key(callee.service))
        target, coalescing = Target(callee.service, callee.handler, key, kind), None
        is_keyed = options.idempotency_key is not None
        if kind == HandlerKind.WORKFLOW_RUN or is_keyed:
            id = new_invocation_id(
                target, options.idempotency_key, self._clock, self._entropy, flow
            )
        else:
            names = (self._id, self._series, self._source_partition, record.id)
            uuid = source_record_uuid(record.created_at_ms, *names)
            owner = options.scope or key
            partition_key = self._partition_key if owner is None else key_partition_key(owner)
            if callee.coalescing_rule is not None:
                partition_key, coalescing = _coalesce(callee, callee.coalescing_rule, record, flow)
            id = make_invocation_id(partition_key, uuid)
        completion_ms, journal_ms, failure_ms = callee.route.effective.retention(
            handler_kind(kind), is_keyed
        )
        if headers:
            headers = withhold(headers, callee.route.withheld_headers)
        input = input_entry([(SUBSCRIPTION_HEADER, self._id), *headers], record.value or b"")
        if len(input) > MESSAGE_BYTES_MAX:
            raise ValueError(
                f"it is {len(input)} bytes, but a handler's input is limited to {MESSAGE_BYTES_MAX}"
            )
        sink, execute_at_ms = None, 0
        if era is not None:
            sink = sample_sink(self._id, self._source_partition, self._created, era)
        if options.delay_ms:
            execute_at_ms = (options.sent_at_ms or self._clock.now_ms()) + options.delay_ms
        return Invoke(
            id=id,
            target=target,
            source=self._source,
            sink=sink,
            execute_at_ms=execute_at_ms,
            idempotency_key=options.idempotency_key,
            completion_retention_ms=completion_ms,
            journal_retention_ms=journal_ms,
            failure_retention_ms=failure_ms,
            input=input,
            flow=flow,
            coalescing=coalescing,
            tenant_variables=callee.route.tenant_variables,
        )

    def _add_options(
        self,
        command: Invoke,
        callee: Callee,
        headers: list[tuple[str, str]],
        body: bytes,
        sent_at_ms: int = 0,
    ) -> Invoke:
        """Applies the unique key, labels, deadline, host and pools of a call and its handler."""
        route = callee.route
        is_unique = unique.METADATA in route.handler.metadata
        if (
            callee.pools is None
            and route.call_options is None
            and not (is_unique or self._is_outbox)
        ):
            return command
        fields = {name.lower(): text for name, text in headers} | {SUBSCRIPTION_HEADER: self._id}
        if is_unique or unique.HEADER in fields:
            command = unique.claim_key(command, route.handler, fields, body)
        if route.call_options is not None or not OPTION_HEADERS.isdisjoint(fields):
            command = add_options(command, route, fields, body, sent_at_ms or self._clock.now_ms())
        return command if callee.pools is None else enter_pools(command, callee.pools, fields, body)


@lru_cache(maxsize=256)
def _is_reserved(header: str) -> bool:
    return header != WITHHELD_HEADER and header.lower().startswith(RESERVED_PREFIXES)


def _check_send(callee: Callee, options: SendOptions) -> None:
    """Raises ``ValueError`` if a handler doesn't accept a row's idempotency key or delay."""
    route, rule = callee.route, callee.coalescing_rule
    has_key = options.idempotency_key is not None
    if has_key and route.handler.kind == HandlerKind.WORKFLOW_RUN and not route.reusable_kind:
        raise ValueError("a workflow runs once per key, so it doesn't accept an idempotency key")
    problem = find_long_key(None, options.idempotency_key)
    if problem is None and rule is not None:
        problem = rule.find_problem(has_idempotency_key=has_key, is_delayed=options.delay_ms > 0)
    if problem is not None:
        raise ValueError(problem)


def _coalesce(
    callee: Callee, rule: CoalescingRule, record: SourceRecord, flow: FlowControl | None
) -> tuple[int, CoalescingOptions]:
    """Assigns a record to a group of calls for batching or debouncing.

    Returns the group's partition key, and the coalescing options for the ``Invoke`` command.

    Raises:
        BadRequest: The record can't be part of a batch.
    """
    return rule.assign_group(
        CoalescedCall(
            service=callee.service,
            handler=callee.handler,
            input=record.value or b"",
            headers={name.lower(): text for name, text in record.headers},
            flow=flow,
        )
    )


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
    record: SourceRecord, route: Route, reason: str, now_ms: int, *, is_kept: bool = True
) -> ParkedRecord | None:
    """Converts a source record to a parked record, noting why no call could be made.

    It omits the same credentials as a call to ``route``. If the source retains the original
    (``is_kept``), a large record is parked without its value and headers. Otherwise, this returns
    None for an oversized record.
    """
    size = len(record.key or b"") + len(record.value or b"")
    size += sum(len(name) + len(text) for name, text in record.headers)
    if not is_kept and size > MESSAGE_BYTES_MAX:
        return None
    if is_kept and size > SOURCE_PARKED_BYTES_MAX:
        key = (record.key or b"")[:KEY_BYTES_MAX]
        return ParkedRecord(record.id, reason, now_ms, key, None, (), is_cut=True)
    headers = tuple(withhold(record.headers, route.withheld_headers))
    return ParkedRecord(record.id, reason, now_ms, record.key, record.value, headers)


def unpark(row: ParkedRecord, route: Route) -> SourceRecord:
    """Converts a parked record back to a source record, for a call to ``route``.

    Raises:
        ValueError: The record's headers are lost, so it might run for the wrong tenant.
    """
    if row.reason.startswith(UNREADABLE_HEADERS):
        raise ValueError("the row was parked without its headers: send the call again")
    for name in sorted(read_withheld(dict(row.headers).get(WITHHELD_HEADER, ""))):
        # Without the header, the calls of different users would share a unique key or a batch.
        if any(f"{{header:{name}}}" in text.lower() for text in route.handler.metadata.values()):
            raise ValueError(
                f"the handler's options use the {name} header, which wasn't recorded: send the "
                "call again"
            )
    return SourceRecord(row.id, row.key, row.value, row.headers, row.parked_at_ms)

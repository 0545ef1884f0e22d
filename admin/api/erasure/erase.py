"""/perdure/erasure: erases everything with a label value or an object key.

An erasure keeps no state of its own, which would contain the erased value. It repeats idempotent
steps until they find nothing, so a request that was interrupted can simply be sent again.
"""

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import Annotated
from urllib.parse import unquote

import msgspec
from msgspec.structs import replace

from perdure.admin.api.erasure.progress import (
    ERASURE_AT,
    ErasureStatus,
    read_last_erasures,
    read_status,
)
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ForwardRequest
from perdure.admin.api.http.json_types import Count
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.invocations.listing import read_by_id
from perdure.core.errors import BadRequest, OutcomeUnknown, PartitionUnavailable, PerdureError
from perdure.core.hashing import key_partition_key
from perdure.core.ids import (
    INVOCATION_ID_BYTES,
    InvocationId,
    PartitionId,
    format_invocation_id,
    partition_key_of,
    partition_of,
)
from perdure.core.limits import ADMIN_BODY_BYTES_MAX, SCRUB_DELAY_MS
from perdure.engine.commands.apply_version import ERASURE
from perdure.engine.commands.erasure_commands import Erase, EraseState
from perdure.engine.erasure import caller_of, is_selected, object_selector
from perdure.engine.tables.invocations import (
    TIME_AND_ID_BYTES,
    FlowControl,
    HandlerKind,
    filed_service,
    object_of,
)
from perdure.engine.tables.keys import after_prefix, object_group, outbox_key
from perdure.engine.tables.labels import label_prefix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import outbox_counter
from perdure.node.access.audit import ERASED_TEXT
from perdure.node.access.permissions import Permission
from perdure.node.runtime.scrubber import schedule_scrub

# An erasure proposes this many deletions at a time, so other calls wait only milliseconds.
ERASURE_PAGE_ROWS = 200
# It gives up after this many passes if matching invocations keep arriving.
ERASURE_ROUNDS_MAX = 6
# It retries a page for long enough to outlast a failover.
ERASURE_RETRY_MS = 30_000
# Objects in a request, and kept objects or callers in a report.
ERASURE_LISTED_MAX = 1_000


_STEP_AT, _REDACT_AT = f"{ERASURE_AT}/step", f"{ERASURE_AT}/redact"
_POLL_S = 0.05
ROUTES = Routes("invocations")


class ErasedObject(msgspec.Struct, frozen=True, order=True):
    """An object or workflow. `scope` is empty outside of scopes."""

    service: str
    key: str
    scope: str = ""


class ErasureRequest(msgspec.Struct, kw_only=True):
    """What to erase: all invocations with `label` (`name=value`), and all `objects`.

    Set `compact` to remove the data from all files immediately, or `dry_run` to only report what
    matches.
    """

    label: str | None = None
    objects: Annotated[list[ErasedObject], msgspec.Meta(max_length=ERASURE_LISTED_MAX)] = []
    compact: bool = False
    dry_run: bool = False


class Erasure(msgspec.Struct, kw_only=True):
    """What was erased, and what may still contain related data.

    `invocations` counts the matches, excluding their descendants. `kept_objects` have state that
    the labelled invocations may have written. `kept_callers` called an erased invocation, so their
    journals contain its input. Both lists are limited to 1,000 entries. If there are `failures`,
    repeat the request.
    """

    invocations: Count
    kept_objects: list[ErasedObject]
    kept_callers: list[str]
    warnings: list[str]
    failures: list[str]
    files: ErasureStatus


class ErasureStep(msgspec.Struct, kw_only=True):
    """One page of a partition's invocations, selected by `object` or by `label`."""

    partition: Count
    label: tuple[str, str] | None = None
    object: ErasedObject | None = None
    cursor: str = ""
    dry_run: bool = False


class ErasedPage(msgspec.Struct, kw_only=True):
    """The matches of a page, their callers, their objects with state, and their workflow keys."""

    count: Count = 0
    callers: set[str] = set()
    objects: set[ErasedObject] = set()
    workflow_keys: set[str] = set()
    cursor: str = ""


class Redaction(msgspec.Struct):
    """Object keys and label values to remove from a node's audit log and jobs.

    `lsns` gives the position of the erasure in each partition, for nodes that aren't its replicas.
    Nodes scrub their files within `delay_ms`.
    """

    values: list[str]
    lsns: dict[str, Count] = {}
    delay_ms: Count = 0


class Redacted(msgspec.Struct):
    """The number of audit log lines that were redacted."""

    lines: Count


@ROUTES.add(
    "POST", ERASURE_AT, permission=Permission.OWN, body=ErasureRequest, errors=(400, 415, 422, 501)
)
async def erase(context: Context, request: Request) -> Erasure:
    """Erase all data for a label value or an object key. This request is safe to repeat."""
    body = request.json(ErasureRequest)
    steps = _first_steps(body, context.gateway.partition_count)
    context.gateway.check_version(ERASURE, "erasures")
    preview = await _run(context, steps, dry_run=True)
    callers, warnings, failures = list[str](), list[str](), list[str]()
    if not body.dry_run:
        # This comes first, because a repeated request can't find the keys of erased workflows.
        failures += await _redact_everywhere(context, preview.workflow_keys)
        values = {step.label[1] for step in steps if step.label} | {o.key for o in body.objects}
        # Calls may be on their way between partitions, so only an empty round proves the end.
        for number in range(ERASURE_ROUNDS_MAX):
            erased = await _run(context, steps, dry_run=False)
            values |= erased.workflow_keys - preview.workflow_keys
            if not erased.count and number:
                break
        else:
            failures.append("matching invocations keep arriving: stop their source")
        delay_ms = 0 if body.compact else SCRUB_DELAY_MS
        await schedule_scrub(context.gateway, delay_ms)
        scrub = Redaction([], await read_last_erasures(context), delay_ms)
        failures += await _redact_everywhere(context, values, scrub)
        rows, missing = await read_by_id(context, [*map(parse_invocation, preview.callers)], None)
        callers = sorted(rows)
        warnings += [f"callers in partition {each} could not be checked" for each in missing]
    if body.objects and any(p.processor.store.ruleset.hooks for p in context.runtime.partitions):
        warnings.append("earlier hook events about these objects stay until their retention ends")
    return Erasure(
        invocations=preview.count,
        kept_objects=sorted(preview.objects - {*body.objects})[:ERASURE_LISTED_MAX],
        kept_callers=callers[:ERASURE_LISTED_MAX],
        warnings=warnings,
        failures=[*dict.fromkeys(failures)],
        files=await read_status(context),
    )


@ROUTES.add("POST", _STEP_AT, permission=Permission.OWN, body=ErasureStep, errors=(400, 415, 422))
async def erase_page(context: Context, request: Request) -> ErasedPage:
    """Erase one page of a partition that this node leads. Used internally between nodes."""
    step = request.json(ErasureStep)
    if step.partition >= context.gateway.partition_count:
        raise BadRequest(f"there is no partition {step.partition}")
    await context.gateway.confirm(PartitionId(step.partition))
    store = context.runtime.partitions[step.partition].processor.store
    page, commands = _read_page(store, step)
    if step.dry_run:
        return page
    await asyncio.gather(*(context.propose(each, partition_key_of(each.id)) for each in commands))
    if page.cursor:
        return page
    if (named := step.object) is not None:
        service = filed_service(named.service, FlowControl(named.scope))
        group = object_group(service, named.key)
        if not (store.state.is_empty(group) and store.promises.is_empty(group)):
            await context.propose(EraseState(service, named.key), _partition_key(named))
    await _wait_until_delivered(store, context.gateway.partition_count)
    return page


@ROUTES.add("POST", _REDACT_AT, permission=Permission.OWN, body=Redaction, errors=(400, 415, 422))
async def redact_node(context: Context, request: Request) -> Redacted:
    """Redact erased values from this node's audit log and jobs. Used internally between nodes."""
    return Redacted(await _redact(context, request.json(Redaction)))


def _first_steps(body: ErasureRequest, count: int) -> list[ErasureStep]:
    steps, label = list[ErasureStep](), None
    if body.label is not None:
        name, _, value = body.label.partition("=")
        if not (name and value):
            raise BadRequest("label must have the form name=value")
        label = name, value
        steps += [ErasureStep(partition=each, label=label) for each in range(count)]
    for named in dict.fromkeys(body.objects):
        partition = partition_of(_partition_key(named), count)
        steps.append(ErasureStep(partition=partition, label=label, object=named))
    if not steps:
        raise BadRequest("select what to erase with `label` or `objects`")
    return steps


def _partition_key(named: ErasedObject) -> int:
    return key_partition_key(named.scope or named.key)


async def _run(context: Context, steps: list[ErasureStep], *, dry_run: bool) -> ErasedPage:
    """Runs all pages of the steps, one at a time, so that other calls get their turn."""
    total = ErasedPage()
    for first in steps:
        step = replace(first, dry_run=dry_run)
        while True:
            page = await _query_leader(context, step)
            total.count += page.count
            total.callers |= page.callers
            total.objects |= page.objects
            total.workflow_keys |= page.workflow_keys
            if not page.cursor:
                break
            step = replace(step, cursor=page.cursor)
    return total


async def _query_leader(context: Context, step: ErasureStep) -> ErasedPage:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + ERASURE_RETRY_MS / 1000
    request = _post(step.partition, _STEP_AT, step)
    while True:
        await asyncio.sleep(0)
        try:
            document = await context.forwarder.query_leader(request, wait_for_leader=True)
            return msgspec.convert(document, ErasedPage)
        except (PartitionUnavailable, OutcomeUnknown):
            if loop.time() >= deadline:
                raise
        await asyncio.sleep(10 * _POLL_S)


def _read_page(store: PartitionStore, step: ErasureStep) -> tuple[ErasedPage, list[Erase]]:
    """Reads the newest matches first, so that erasing a lock's holder starts none of them."""
    if (named := step.object) is not None:
        index, label, prefix = store.targets, "", object_group(named.service, named.key)
        filed = filed_service(named.service, FlowControl(named.scope))
        selector = object_selector(object_group(filed, named.key))
    elif step.label is not None:
        index, label = store.labels, step.label[0]
        prefix = selector = label_prefix(*step.label)
    else:
        raise BadRequest("each erasure step requires `label` or `object`")
    try:
        upper = prefix + bytes.fromhex(step.cursor) if step.cursor else after_prefix(prefix)
    except ValueError as error:
        raise BadRequest("the cursor is not valid") from error
    erase = partial(Erase, selector=selector, label=label)
    if named is not None and step.label is not None:  # spares descendants with another value
        erase = partial(
            Erase, selector=label_prefix(*step.label), label=step.label[0], object=selector
        )
    page, commands = ErasedPage(), list[Erase]()
    for number, key in enumerate(index.keys_back(prefix, upper), 1):
        id = InvocationId(key[-INVOCATION_ID_BYTES:])
        row = store.invocations.get(id)
        if row is not None and is_selected(spec := row.spec, selector, label):
            commands.append(erase(id))
            if (caller := caller_of(spec)) is not None:
                page.callers.add(format_invocation_id(caller))
            target = spec.target
            if target.kind == HandlerKind.WORKFLOW_RUN and target.key:
                page.workflow_keys.add(target.key)
            if target.kind == HandlerKind.EXCLUSIVE and not store.state.is_empty(object_of(spec)):
                scope = spec.flow.scope if spec.flow is not None else ""
                page.objects.add(ErasedObject(target.service, target.key or "", scope))
        if number == ERASURE_PAGE_ROWS:
            page.cursor = key[-TIME_AND_ID_BYTES:].hex()
            break
    page.count = len(commands)
    return page, commands


async def _wait_until_delivered(store: PartitionStore, partition_count: int) -> None:
    """Waits until the messages that are now in the outbox have left it."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + ERASURE_RETRY_MS / 1000 / 6
    last = {each: store.sequences.get(outbox_counter(each)) or 0 for each in range(partition_count)}
    for partition, sequence in last.items():
        while store.outbox.get(outbox_key(partition, sequence)) is not None:
            if loop.time() >= deadline:
                raise PartitionUnavailable(
                    f"partition {partition} is not accepting messages at the moment"
                )
            await asyncio.sleep(_POLL_S)


async def _redact_everywhere(
    context: Context, values: set[str], scrub: Redaction | None = None
) -> list[str]:
    """Redacts on all nodes, and returns what has failed."""
    if not values:
        return []
    scrub = scrub or Redaction([])
    await _redact(context, replace(scrub, values=[*values]))
    plane, failures = context.cluster.control_plane, list[str]()
    if plane is None:
        return failures
    parts = (replace(scrub, values=each.values) for each in _split(values))
    requests = [replace(_post(0, _REDACT_AT, each), is_of_node=True) for each in parts]
    for node in {*plane.membership.members()} - {context.runtime.identity.node_id}:
        try:
            for request in requests:
                await context.forwarder.query_node(node, request)
        except PerdureError as error:
            name = plane.membership.nodes[node].name
            failures.append(f"the audit log of node {name} was not redacted: {error.message}")
    return sorted(failures)


def _split(values: set[str]) -> Iterator[Redaction]:
    """Yields the values in parts that fit into a request."""
    part, size = list[str](), 0
    for value in sorted(values):
        if size > ADMIN_BODY_BYTES_MAX // 2:
            yield Redaction(part)
            part, size = [], 0
        part.append(value)
        size += len(msgspec.json.encode(value)) + 1
    yield Redaction(part)


async def _redact(context: Context, redaction: Redaction) -> int:
    values, partitions = redaction.values, range(context.gateway.partition_count)
    lsns = {each: lsn for each in partitions if (lsn := redaction.lsns.get(str(each)))}
    try:
        await context.scrubber.adopt(lsns, redaction.delay_ms)
    except OSError as error:
        raise PartitionUnavailable(f"the scrub request can't be stored: {error}") from error
    erased = {*values} - {""}

    def is_erased(text: str) -> bool:
        label_values = (unquote(pair.partition("=")[2]) for pair in text.split(","))
        return text in erased or not erased.isdisjoint(label_values)

    for job in context.jobs.jobs.values():
        job.status.filter = {
            name: ERASED_TEXT if is_erased(text) else text
            for name, text in job.status.filter.items()
        }
    return await context.audit.redact(values) if context.audit is not None else 0


def _post(partition: int, path: str, body: msgspec.Struct) -> ForwardRequest:
    content = msgspec.json.encode(body)
    return ForwardRequest(partition, "POST", path, "application/json", None, content)

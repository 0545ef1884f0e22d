"""Gives each tenant its own idempotency keys, unique keys, debounced calls and batches.

A call arrives with the *plain* ID and group that its keys have without a tenant, and with the names
of its service's tenant variables. The tenant's versions are in the same partition, so this module
can decide between them atomically.

A key may have been used before its service declared these variables, and a call that knows nothing
of them may arrive afterwards, during an upgrade or after a rollback. Each call therefore looks for
its key under every combination of its context variables, and joins what it finds if the stored
input has the same tenant.
"""

from collections.abc import Iterable
from itertools import chain, combinations, islice

from msgspec.structs import replace

from perdure.core.ids import InvocationId
from perdure.core.tenants import CONTEXT_PREFIX, Tenant, Values, tenant_digest, tenant_id
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import TENANT_KEYS
from perdure.engine.commands.commands import Invoke
from perdure.engine.commands.effects import Append
from perdure.engine.invocations.shared_calls import find_joined, find_linked, link_call
from perdure.engine.invocations.workflow_uses import group_in_latest_use, key_id_of
from perdure.engine.tables.invocations import (
    FROM_SERVICES,
    Failure,
    HandlerKind,
    unless_archived,
)
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.automatic_keys import is_automatic
from perdure.proto.frames import MessageType

UNKNOWN_TENANT = Failure(
    409,
    "the idempotency key was used before keys were separated by tenant, and that call's journal "
    "has expired, so it may or may not be this call: check whether it is, or use another key",
)

# Covers every combination of four variables, and bounds the work for a call with many more.
_COMBINATIONS_MAX = 16
_CONTEXT = CONTEXT_PREFIX.encode()


def tenant_of(variables: Values, input: bytes) -> Tenant:
    """Reads a call's tenant from the payload of its Input entry."""
    headers = pb.InputCommandMessage.FromString(input).headers
    return Tenant.of(variables, ((header.key, header.value) for header in headers))


def is_chosen(idempotency_key: str | None) -> bool:
    """Returns whether the caller chose the key. Tenants can't share a key that is random."""
    return idempotency_key is not None and not is_automatic(idempotency_key)


def identify_child(store: PartitionStore, effect: Append) -> Append:
    """Gives a handler's call the ID of its tenant, which the handler learns immediately."""
    call = effect.call
    assert call is not None
    if store.apply_version < TENANT_KEYS:  # Older replicas drop the field.
        return replace(effect, call=replace(call, tenant_variables=()))
    is_send = effect.type_code == MessageType.ONE_WAY_CALL_COMMAND
    kind = pb.OneWayCallCommandMessage if is_send else pb.CallCommandMessage
    message = kind.FromString(effect.payload)
    if call.kind == HandlerKind.WORKFLOW_RUN or not is_chosen(message.idempotency_key or None):
        return effect
    tenant = Tenant.of(call.tenant_variables, ((each.key, each.value) for each in message.headers))
    return replace(effect, call=replace(call, child=tenant.own_id(call.child)))


def may_repeat_separated_call(store: PartitionStore, command: Invoke) -> bool:
    """Returns whether a call without tenant variables may repeat one that had them."""
    has_key = is_chosen(command.idempotency_key)
    if store.apply_version < TENANT_KEYS or not (has_key or command.coalescing):
        return False
    return _CONTEXT in command.input or (has_key and find_linked(store, command.id) is not None)


def place_call(context: ApplyContext, command: Invoke) -> Invoke | None:
    """Returns the call with the ID and group that its tenant must use.

    Returns None if the call might either repeat an earlier one or receive another tenant's result.
    """
    store, options = context.store, command.coalescing
    has_key = is_chosen(command.idempotency_key)
    if not has_key and options is None:
        return command
    tenant = tenant_of(command.tenant_variables, command.input)
    id = _choose_id(context, command, tenant) if has_key else command.id
    if id is None:
        return None
    if options is not None and store.apply_version >= TENANT_KEYS:
        is_workflow = command.target.kind >= HandlerKind.WORKFLOW_RUN
        workflow = key_id_of(command.target, command.flow) if is_workflow else None
        options = replace(options, group=find_group(store, options.group, tenant, workflow))
    return replace(command, id=id, coalescing=options)


def find_own_id(command: Invoke) -> InvocationId:
    """Returns the ID that a keyed call has for its tenant, whatever older calls there are."""
    if command.source.kind in FROM_SERVICES:  # The handler's partition has already changed it.
        return command.id
    return tenant_of(command.tenant_variables, command.input).own_id(command.id)


def _choose_id(context: ApplyContext, command: Invoke, tenant: Tenant) -> InvocationId | None:
    """Finds the ID for a call's idempotency key, and links the IDs that others expect to it."""
    is_separated = context.store.apply_version >= TENANT_KEYS
    # A handler's partition has already changed the ID, and may be the first on a new version.
    is_from_handler = command.source.kind in FROM_SERVICES
    plain = tenant.own_id(command.id) if is_from_handler else command.id
    id = find_invocation(context.store, plain, tenant) if is_separated else plain
    if id is None or command.coalescing is not None:
        return id
    # Handlers and Django have handed out the tenant's ID. Other SDKs derive the plain one.
    expected = (
        [tenant.own_id(plain)] if is_from_handler or (is_separated and tenant.variables) else []
    )
    if tenant.variables and not tenant.values:
        expected.append(plain)
    for alias in expected:
        if alias != id:
            link_call(context, alias, id, command.completion_retention_ms)
    return id


def find_invocation(
    store: PartitionStore, plain: InvocationId, tenant: Tenant
) -> InvocationId | None:
    """Returns the ID under which a tenant has used an idempotency key, or else its own.

    Returns None if the key was used by an invocation whose tenant is no longer known.
    """
    is_unknown = False
    for values in _combinations(tenant):
        id = plain if values is None else tenant_id(plain, values)
        invocation = find_joined(store, id) or id
        if (row := store.invocations.get(invocation)) is None:
            continue
        if is_same := _has_tenant(store, invocation, tenant, values):
            return id
        is_unknown |= is_same is None and unless_archived(row) is not None
    return None if is_unknown else tenant.own_id(plain)


def find_group(
    store: PartitionStore, plain: bytes, tenant: Tenant, workflow: InvocationId | None
) -> bytes:
    """Returns the group in which a tenant has a unique key or an open batch, or else a free one.

    For a workflow's handler, ``workflow`` is the ID that is derived from the workflow's key.
    """
    is_plain_taken = False
    for values in _combinations(tenant):
        group = plain if values is None else tenant_digest(plain, values)
        stored = group if workflow is None else group_in_latest_use(store, workflow, group)
        if (invocation := _newest_in(store, stored)) is None:
            continue
        if _has_tenant(store, invocation, tenant, values):
            return group
        is_plain_taken |= values is None
    # Nobody expects a group in advance, so a call without a tenant can prefer the plain one.
    return tenant_digest(plain, tenant.values) if tenant.values or is_plain_taken else plain


def _has_tenant(
    store: PartitionStore, invocation: InvocationId, tenant: Tenant, derived_from: Values | None
) -> bool | None:
    """Returns whether an invocation belongs to a tenant, or None if that is no longer known.

    ``derived_from`` has the values from which its ID or group was derived, unless that is plain.
    """
    if not tenant.variables or derived_from == tenant.values:
        return True
    if (entry := store.journal.get(invocation, index_suffix(0))) is not None:
        return tenant_of(tenant.variables, entry.payload).values == tenant.values
    if derived_from is None:
        return None
    return Tenant(tenant.variables, derived_from).values == tenant.values


def _combinations(tenant: Tenant) -> Iterable[Values | None]:
    """Returns the values from which the tenant's keys may have been derived, likeliest first.

    None stands for the plain key.
    """
    context, own = tenant.context, [tenant.values] if tenant.variables else []
    sizes = range(1, len(context) + 1)
    every = chain.from_iterable(combinations(context, size) for size in sizes)
    return dict.fromkeys([*own, *reversed([*islice(every, _COMBINATIONS_MAX)]), None, ()])


def _newest_in(store: PartitionStore, group: bytes) -> InvocationId | None:
    """Returns the unfinished invocation that a new call to a group would join or follow."""
    if (open_group := store.coalescing_groups.get(group)) is not None:
        return open_group.invocation
    holder = store.unique.get(group)
    return None if holder is None else holder.successor or holder.invocation

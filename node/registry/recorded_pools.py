"""Resolves the shared pools of an existing invocation from its recorded input.

Callers never choose shared pools directly, and only fill in the placeholders in pool names.
"""

from msgspec.structs import replace

from perdure.engine.pools.scopes import ScopeError
from perdure.engine.tables.invocations import PRIORITY_DEFAULT, FlowControl, Spec, make_flow
from perdure.node.registry.pool_members import PRIORITY_HEADER, HandlerPools, priority_of
from perdure.node.ruleset.ranks import first_name
from perdure.proto import service_pb2 as pb
from perdure.proto.templates import TemplateValues


def recorded_values(spec: Spec, input_payload: bytes) -> TemplateValues:
    """Returns an invocation's placeholder values, given the payload of its first journal entry."""
    target, message = spec.target, pb.InputCommandMessage.FromString(input_payload)
    return TemplateValues(
        service=target.service,
        handler=target.handler,
        key=target.key,
        scope=spec.flow.scope or None if spec.flow is not None else None,
        headers={header.key.lower(): header.value for header in message.headers},
        input=message.value.content,
    )


def resolve_again(
    old: FlowControl | None,
    pools: HandlerPools | None,
    values: TemplateValues,
    *,
    is_batch: bool = False,
) -> FlowControl | None:
    """Returns an invocation's flow control settings, given its handler's current ``pools``.

    The scope and limit key are preserved, as is a priority that the caller chose.
    """
    old = old or FlowControl("")
    priority = _own_priority(old, values)
    own = make_flow(old.scope, old.limit_key, priority) if old.scope else None
    if pools is None:
        return own
    values = replace(values, headers={**values.headers, PRIORITY_HEADER: str(priority)})
    flow = pools.enter(own, values)
    if flow is None:
        return None
    # A value that wasn't recorded, such as an excluded header, survives only in the old pool name.
    # So does one from an item of a batch, which would otherwise resolve to its default.
    unresolved = {
        pool.name
        for pool in pools.for_key(values.key).pools
        if any(part.fill_if_complete(values) is None for part in pool.parts)
        or (is_batch and any("{input:" in part.text for part in pool.parts))
    }
    kept = {first_name(name): name for name in old.pools if first_name(name) in unresolved}
    return replace(flow, pools=tuple(kept.get(first_name(name), name) for name in flow.pools))


def _own_priority(old: FlowControl, values: TemplateValues) -> int:
    if PRIORITY_HEADER not in values.headers and not old.pools:
        return old.priority  # release 0.6.0 didn't record the header of a client's scoped call
    try:
        return priority_of(values.headers)
    except ScopeError:  # the original call never used the header, so it wasn't validated
        return PRIORITY_DEFAULT

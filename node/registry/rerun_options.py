"""Resolves the pools, priority and labels of a rerun.

A rerun keeps the caller's options, but re-evaluates the handler's declared options. The caller's
options are headers in the recorded input, and every rerun copies that input. No extra state is
therefore needed to tell the two kinds apart.

Callers never choose shared pools directly, and only fill in the placeholders in pool names.
"""

from msgspec.structs import replace

from perdure.core.labels import LABELS_HEADER, Labels, check_label_count, parse_labels
from perdure.core.structured_logging import logger
from perdure.engine.pools.scopes import ScopeError
from perdure.engine.tables.invocations import PRIORITY_DEFAULT, FlowControl, Spec, make_flow
from perdure.node.registry.call_options import DeclaredOptions, evaluate_label
from perdure.node.registry.catalogue import Catalogue, Route
from perdure.node.registry.pool_members import PRIORITY_HEADER, HandlerPools, priority_of
from perdure.node.ruleset.ranks import first_name
from perdure.proto import service_pb2 as pb
from perdure.proto.templates import TemplateValues

log = logger("admin")


def options_for_rerun(
    catalogue: Catalogue, route: Route, spec: Spec, input_payload: bytes
) -> tuple[FlowControl | None, Labels]:
    """Returns the flow control settings and the labels for rerunning an invocation.

    The original scope and limit key are preserved, as is a priority that the caller chose. Shared
    pools and their priority are resolved again from the current code and rules. Declared labels are
    added where missing. This function never rejects a rerun.

    Args:
        catalogue: The current catalogue, which holds the pools and batching rules.
        route: The latest route to the handler.
        spec: The spec of the invocation to rerun.
        input_payload: The payload of its first journal entry.
    """
    target, message = spec.target, pb.InputCommandMessage.FromString(input_payload)
    values = TemplateValues(
        service=target.service,
        handler=target.handler,
        key=target.key,
        scope=spec.flow.scope or None if spec.flow is not None else None,
        headers={header.key.lower(): header.value for header in message.headers},
        input=message.value.content,
    )
    flow = _resolve_flow(spec.flow, catalogue.pools_of(target.service, target.handler), values)
    declared = route.call_options or DeclaredOptions()
    rule = catalogue.coalescing_rule(target.service, target.handler)
    if rule is not None and rule.is_batch:  # a per-item label doesn't describe the whole batch
        constant = tuple(label for label in declared.labels if label[1].is_constant)
        declared = replace(declared, labels=constant)
    return flow, _add_declared_labels(spec.labels, declared, values)


def _resolve_flow(
    old: FlowControl | None, pools: HandlerPools | None, values: TemplateValues
) -> FlowControl | None:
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
    unresolved = {
        pool.name
        for pool in pools.by_key.get(values.key, pools).pools
        if any(part.fill_if_complete(values) is None for part in pool.parts)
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


def _add_declared_labels(old: Labels, declared: DeclaredOptions, values: TemplateValues) -> Labels:
    labels = dict(old)
    for name, template in declared.labels:
        try:
            own = dict(parse_labels(values.headers.get(LABELS_HEADER, "")))
            if name in labels or name in own:  # the call may have removed it on purpose
                continue
            if value := evaluate_label(declared, name, template, values):
                check_label_count((*labels.items(), (name, value)))
                labels[name] = value
        except ValueError as error:  # the call was accepted, so it must remain possible to rerun it
            handler = f"{values.service}/{values.handler}"
            log.warning("admin.rerun.label_omitted", handler=handler, label=name, reason=error)
    return tuple(sorted(labels.items()))

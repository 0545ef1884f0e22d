"""Resolves the pools, priority and labels of a rerun.

A rerun keeps the caller's options, but re-evaluates the handler's declared options. The caller's
options are headers in the recorded input, and every rerun copies that input. No extra state is
therefore needed to tell the two kinds apart.
"""

from msgspec.structs import replace

from perdure.core.labels import LABELS_HEADER, Labels, check_label_count, parse_labels
from perdure.core.structured_logging import logger
from perdure.engine.tables.invocations import FlowControl, Spec
from perdure.node.registry.call_options import DeclaredOptions, evaluate_label
from perdure.node.registry.catalogue import Catalogue, Route
from perdure.node.registry.recorded_pools import recorded_values, resolve_again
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
    target, values = spec.target, recorded_values(spec, input_payload)
    rule = catalogue.coalescing_rule(target.service, target.handler)
    is_batch = rule is not None and rule.is_batch
    pools = catalogue.pools_of(target.service, target.handler)
    flow = resolve_again(spec.flow, pools, values, is_batch=is_batch)
    declared = route.call_options or DeclaredOptions()
    if is_batch:  # a per-item label doesn't describe the whole batch
        constant = tuple(label for label in declared.labels if label[1].is_constant)
        declared = replace(declared, labels=constant)
    return flow, _add_declared_labels(spec.labels, declared, values)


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

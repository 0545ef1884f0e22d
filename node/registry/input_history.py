"""Declarations of the inputs of handlers, over time.

An invocation may start long after it was accepted, with later code. The attempt says what the
handler had declared then, so perdure's SDK can read the input as it was meant, and never takes a
change of the code for a mistake of the caller. Pure.
"""

import msgspec

from perdure.node.registry.model import FormerInput, Registry

METADATA = "perdure.input"
"""In the metadata of a handler: a text that changes with the input that it takes."""
_KEPT = 32  # changes of a handler
_FOREVER_MS = 1 << 62


def note_changes(before: Registry, after: Registry, now_ms: int) -> Registry:
    """Returns ``after`` with the declarations that calls were accepted by until now."""
    former = dict(before.former_inputs)
    for service, deployment in before.latest.items():
        later = after.service(service)
        for name, handler in before.deployments[deployment].services[service].handlers.items():
            then = handler.metadata.get(METADATA, "")
            now = later.handlers.get(name) if later is not None else None
            if now is not None and now.metadata.get(METADATA, "") == then:
                continue
            key = f"{service}/{name}"
            if then or key in former:
                former[key] = (*former.get(key, ()), FormerInput(now_ms, then))[-_KEPT:]
    return msgspec.structs.replace(after, former_inputs=former)


def accepted_inputs(registry: Registry, service: str, handler: str) -> tuple[FormerInput, ...]:
    """Returns what calls of a handler were accepted by, the present declaration last.

    Empty: it has never declared any, as handlers of other SDKs.
    """
    latest = registry.service(service)
    known = latest.handlers.get(handler) if latest is not None else None
    now = known.metadata.get(METADATA, "") if known is not None else ""
    former = registry.former_inputs.get(f"{service}/{handler}", ())
    return (*former, FormerInput(_FOREVER_MS, now)) if now or former else ()

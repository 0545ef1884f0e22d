"""The history of each handler's declared input type.

A handler's parameters may change while an accepted call is waiting to start. Each attempt therefore
carries the declaration from the time of the call. With that declaration, perdure's SDK can
interpret the input as the caller intended, rather than reject it as invalid.
"""

import msgspec

from perdure.node.registry.model import FormerInput, Registry

METADATA = "perdure.input"
"""The handler metadata key whose value changes whenever the handler's input type does."""
_KEPT = 32  # past declarations retained per handler
_FOREVER_MS = 1 << 62


def note_changes(before: Registry, after: Registry, now_ms: int) -> Registry:
    """Records the input declarations that a registry update replaces or removes.

    ``before`` and ``after`` are the old and new registries. Returns a copy of ``after`` with the
    updated history.
    """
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
    """Returns a handler's past and current input declarations, oldest first.

    The result is empty if the handler has never declared its input. Only perdure's SDK makes these
    declarations.
    """
    latest = registry.service(service)
    known = latest.handlers.get(handler) if latest is not None else None
    now = known.metadata.get(METADATA, "") if known is not None else ""
    former = registry.former_inputs.get(f"{service}/{handler}", ())
    return (*former, FormerInput(_FOREVER_MS, now)) if now or former else ()

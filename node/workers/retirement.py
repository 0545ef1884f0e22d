"""Garbage collection of program versions that have been unused for a day.

If a worker of a removed version returns, it registers again under the same deployment id.
"""

from collections.abc import Container

from msgspec.structs import replace

from perdure.node.registry.model import Registry
from perdure.node.registry.versions import is_program

# How long an unused version of a program is retained.
VERSION_KEPT_MS = 86_400_000


def find_unserving(registry: Registry) -> set[str]:
    """Returns the ids of worker deployments that are no longer the latest for any service.

    These are the candidates for garbage collection.
    """
    programs = {id for id, deployment in registry.deployments.items() if is_program(deployment)}
    return programs - set(registry.latest.values())


def retire_versions(registry: Registry, needed: Container[str], now_ms: int) -> Registry:
    """Records when versions became unused, and removes those unused for ``VERSION_KEPT_MS``.

    ``needed`` contains the deployments that have workers or unfinished invocations. Returns the
    same registry object if nothing changed.
    """
    unserving = find_unserving(registry)
    kept = dict(registry.deployments)
    for id, deployment in registry.deployments.items():
        is_needed = id not in unserving or id in needed
        since_ms = 0 if is_needed else deployment.unneeded_since_ms or now_ms
        if since_ms and now_ms - since_ms >= VERSION_KEPT_MS:
            del kept[id]
        elif since_ms != deployment.unneeded_since_ms:
            kept[id] = replace(deployment, unneeded_since_ms=since_ms)
    return registry if kept == registry.deployments else replace(registry, deployments=kept)

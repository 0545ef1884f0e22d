"""Removes program versions that have been unused for a day.

If a worker later connects with a removed version, the version is registered again under the same
deployment ID.
"""

from collections.abc import Container

from msgspec.structs import replace

from perdure.node.registry.model import Registry
from perdure.node.registry.versions import is_program

# How long an unused version of a program is retained.
VERSION_KEPT_MS = 86_400_000


def find_unserving(registry: Registry) -> set[str]:
    """Returns the IDs of the program versions that have been superseded.

    A version is superseded when it no longer contains the latest revision of any service. Only
    these versions are candidates for removal.
    """
    programs = {id for id, deployment in registry.deployments.items() if is_program(deployment)}
    return programs - set(registry.latest.values())


def retire_versions(registry: Registry, needed: Container[str], now_ms: int) -> Registry:
    """Returns the registry without the program versions that have expired.

    A version expires after being unused for ``VERSION_KEPT_MS``, so the result also records when
    each version became unused. ``needed`` contains the deployments that have workers or unfinished
    invocations. If nothing changed, ``registry`` itself is returned.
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

"""Registers discovered endpoints: those of operators, and services in the process of a node."""

from perdure.core.entropy import Entropy, ulid
from perdure.core.ids import format_deployment_id
from perdure.core.structured_logging import logger
from perdure.node.registry.discovery_protocol import Endpoint, ManifestFound
from perdure.node.registry.edits import Candidate, Registered, register
from perdure.node.registry.model import Registry
from perdure.node.registry.registry_store import RegistryStore

log = logger("admin")


def make_candidate(
    endpoint: Endpoint,
    discovered: ManifestFound,
    now_ms: int,
    entropy: Entropy,
    *,
    overwrites: bool,
    allows_breaking: bool,
    metadata: dict[str, str] | None = None,
) -> Candidate:
    """Returns a discovered endpoint as a new deployment.

    ``overwrites``: it replaces the one that is known at its address.
    """
    return Candidate(
        id=format_deployment_id(ulid(now_ms, entropy)),
        uri=endpoint.uri,
        http_version=discovered.http_version,
        discovered=discovered.discovered,
        headers=endpoint.headers,
        metadata=metadata or {},
        created_at_ms=now_ms,
        allows_breaking=allows_breaking,
        overwrites=overwrites,
        function=endpoint.function,
    )


async def store_deployment(store: RegistryStore, candidate: Candidate) -> Registered:
    """Registers a deployment. Returns when all living nodes know it.

    Raises:
        ServiceTypeChanged: a known service would change its type, which isn't allowed.
        MetadataConflict, MetadataUnavailable: the registry can't be written now.
    """
    outcome: Registered | None = None

    def edit(registry: Registry) -> Registry:
        nonlocal outcome
        outcome = register(registry, candidate)
        return outcome.registry

    await store.change(edit)
    assert outcome is not None
    log.info(
        "admin.deployment.registered",
        id=outcome.deployment.id,
        address=outcome.deployment.address,
        services=",".join(outcome.deployment.services),
        change=outcome.change.value,
    )
    return outcome

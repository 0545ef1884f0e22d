"""Deployment registration, shared by the admin API and by in-process services."""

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
    """Prepares a discovered endpoint for registration under a new deployment ID.

    If ``overwrites`` is set, the registration will replace any deployment at the same address.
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
    """Registers a deployment, and waits for the other live nodes to reload the registry.

    Raises:
        ServiceTypeChanged: A service's type would change, and ``allows_breaking`` isn't set.
        MetadataConflict, MetadataUnavailable: The registry is temporarily unwritable.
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

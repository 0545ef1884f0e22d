"""Groups the registry's deployments into the versions that are judged."""

import msgspec

from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.versions import (
    PROGRAM,
    code_version,
    preferred_version,
)


class Version(msgspec.Struct):
    """An HTTP deployment, or the deployments that run the same code of a program."""

    # Empty for an HTTP deployment.
    program: str
    # An HTTP deployment's name is its ID.
    name: str
    # Oldest first.
    deployments: list[Deployment] = []
    services: set[str] = set()
    # Whether it is the first choice for the calls of any service.
    is_preferred: bool = False

    @property
    def key(self) -> str:
        return f"{self.program}/{self.name}"

    @property
    def id(self) -> str:
        """The ID of the deployment that has the most services."""
        return max(self.deployments, key=lambda each: len(each.services)).id

    @property
    def is_withdrawn(self) -> bool:
        return all(each.is_withdrawn for each in self.deployments)

    def is_alternative_to(self, other: "Version") -> bool:
        """Returns whether one of the two could replace the other."""
        if self is other or self.program != other.program:
            return False
        return bool(self.program) or not self.services.isdisjoint(other.services)


def group_versions(registry: Registry) -> dict[str, Version]:
    """Returns the registered versions by key, oldest first."""
    preferred = {preferred_version(registry, service).id for service in registry.latest}
    versions: dict[str, Version] = {}
    for deployment in sorted(registry.deployments.values(), key=lambda each: each.created_at_ms):
        version = Version(
            deployment.metadata.get(PROGRAM, ""), code_version(deployment) or deployment.id
        )
        version = versions.setdefault(version.key, version)
        version.deployments.append(deployment)
        version.services.update(deployment.services)
        version.is_preferred |= deployment.id in preferred
    return versions

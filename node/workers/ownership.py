"""Decides which workers may run a program's services.

The program's name isn't enough to decide this, because unrelated programs can share a name such as
``main``. Each deployment therefore also records which credentials own it. A Django deployment
records its project too.
"""

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.core.errors import Conflict
from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.versions import PROGRAM

OWNER, PROJECT = "perdure.program-owner", "perdure.program-project"
"""The deployment metadata keys that record a program's owner and project.

The owner is a caller's name, and is empty until a worker connects with credentials. Programs
registered under release 0.5.0 never get an owner, because their workers may use several keys.
"""


class Claimant:
    """A worker's authenticated identity, for checking and claiming ownership of deployments.

    ``has_key`` returns whether the API key with a given name is still valid.
    """

    def __init__(self, caller: Caller, has_key: Callable[[str], bool]) -> None:
        self._caller = caller
        self._has_key = has_key
        # The node's own user doesn't become an owner, so that remote workers can join `perdure up`.
        self.name = "" if caller.name.startswith("socket/") else caller.name

    def may_serve(self, deployment: Deployment, services: Iterable[str]) -> bool:
        """Returns whether this caller's workers may run the given services of a deployment.

        If someone else owns the deployment, the caller needs either permission to deploy those
        services, or credentials that are limited to specific services.
        """
        owner = deployment.metadata.get(OWNER)
        if owner is None or owner == self.name or self._is_vacant(owner):
            return True
        # Credentials that are limited to certain services were issued for exactly this purpose.
        is_limited = not self._caller.may(Permission.CONNECT)
        return is_limited or self.may_deploy(services)

    def may_deploy(self, services: Iterable[str]) -> bool:
        return all(self._caller.may(Permission.DEPLOY, each) for each in services)

    def check(self, deployment: Deployment) -> None:
        """Checks that this caller may connect a worker to a deployment.

        Raises:
            Conflict: The deployment is owned by other credentials.
        """
        if not self.may_serve(deployment, deployment.services):
            raise Conflict(describe_owner(next(iter(deployment.services)), deployment))

    def claim(self, registry: Registry, program: str, services: set[str]) -> Registry:
        """Makes this caller the owner of a program's unowned deployments.

        Returns the updated registry. A deployment is unowned if the recorded owner is empty or
        names an invalid API key. ``services`` must include every service in the deployment, or the
        deployment is skipped. The OS user that runs the node never becomes an owner.
        """
        claimed = {
            id: replace(deployment, metadata={**deployment.metadata, OWNER: self.name})
            for id, deployment in registry.deployments.items()
            if deployment.metadata.get(PROGRAM) == program
            and deployment.metadata.get(OWNER, self.name) != self.name
            and self._is_vacant(deployment.metadata[OWNER])
            and services.issuperset(deployment.services)
        }
        if not claimed or not self.name:
            return registry
        return replace(registry, deployments={**registry.deployments, **claimed})

    def _is_vacant(self, owner: str) -> bool:
        kind, _, name = owner.partition("/")
        return not owner or (kind == "key" and not self._has_key(name))


def is_other_project(deployment: Deployment, project: str) -> bool:
    """Returns whether a deployment belongs to a Django project other than ``project``.

    The result is False if either project is unset.
    """
    return bool(project) and deployment.metadata.get(PROJECT, project) != project


def describe_owner(service: str, deployment: Deployment) -> str:
    """Returns the error message for a worker that tries to run another owner's service."""
    return (
        f"{service} belongs to {deployment.metadata[OWNER]}: use those credentials, revoke them, "
        f"or use credentials that are limited to the program's services (--services {service})"
    )

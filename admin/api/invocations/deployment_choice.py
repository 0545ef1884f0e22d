"""Resolves the deployment that an operator chooses for a resume or a rerun."""

from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context
from perdure.admin.api.http.requests import (
    check_deployment_id,
)
from perdure.core.errors import (
    BadRequest,
)
from perdure.engine.tables.invocations import (
    Pin,
    Target,
)
from perdure.node.registry.manifest import PROTOCOL_VERSION_MAX

KEEP, LATEST = "keep", "latest"
DEPLOYMENT = parameters.text("deployment", "`keep`, `latest` or a deployment ID.")


def choose(text: str | None, default: str) -> str:
    """Parses a deployment choice, which is ``keep``, ``latest`` or a deployment ID.

    Raises:
        BadRequest: The choice is invalid.
    """
    if text is None:
        return default
    if text.lower() in (KEEP, LATEST):
        return text.lower()
    return check_deployment_id(text)


def repin(context: Context, target: Target, version: int | None, choice: str) -> Pin:
    """Returns a ``Pin`` for the deployment ``choice``, which is ``latest`` or a deployment ID.

    The deployment must serve ``target`` and support ``version``, the protocol version of the
    existing journal. Pass None for a new journal, which gets the newest supported version.
    """
    catalogue = context.registry.catalogue
    route = (
        catalogue.latest(target.service, target.handler)
        if choice == LATEST
        else catalogue.pinned(choice, target.service, target.handler)
    )
    if route is None:
        raise BadRequest(f"deployment: {choice} doesn't serve {target.service}/{target.handler}")
    lower, upper = route.protocol_version_min, min(route.protocol_version_max, PROTOCOL_VERSION_MAX)
    requested = upper if version is None else version
    if not lower <= requested <= upper:
        raise BadRequest(
            f"deployment: {route.deployment_id} supports protocol versions {lower} to {upper}, "
            f"but the journal was recorded with {requested}"
        )
    return Pin(route.deployment_id, requested)

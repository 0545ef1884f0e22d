"""Checks for services whose journals keep the credentials in request headers."""

from collections.abc import Iterator
from typing import Any, cast

from perdure.admin.problems.problem_types import list_names
from perdure.cli.admin_client import AdminClient
from perdure.cli.errors import AdminApiError
from perdure.cli.operations.diagnostics.findings import Finding, Level
from perdure.node.config.model import IngressConfig
from perdure.node.registry.catalogue import reports_withheld

_HEADERS = ("authorization", "cookie")


def check_credential_headers(client: AdminClient, ingress: IngressConfig) -> Iterator[Finding]:
    """Lists the services that receive credential headers although no setting asks for them."""
    decided = (*ingress.headers_not_recorded, *ingress.recorded_credentials)
    if not (headers := [name for name in _HEADERS if name not in decided]):
        return
    try:
        deployments = cast("list[dict[str, Any]]", client.get("/deployments")["deployments"])
    except AdminApiError:  # the key may lack the permission
        return
    revisions = sorted(
        (service["name"], service["revision"], row.get("sdk_version") or "")
        for row in deployments
        for service in row["services"]
    )
    latest = {name: sdk for name, _, sdk in revisions}
    if services := [name for name, sdk in latest.items() if not reports_withheld(sdk)]:
        yield Finding(
            Level.NOTE,
            "credentials",
            f"calls to {list_names(services)} keep {' and '.join(headers)} headers in journals and "
            "backups, because their SDK can't report a header that wasn't recorded",
            ", ".join(sorted({latest[name] or "an unknown SDK" for name in services})),
            "deploy them with this release of perdure's SDK. Or, if no handler reads these "
            "headers, add them to ingress.headers-not-recorded",
        )

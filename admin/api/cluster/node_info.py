"""Health check and version endpoints."""

import msgspec

import perdure
from perdure.access.permissions import PublicAccess
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import Count
from perdure.admin.api.http.requests import Request, Response, empty_response
from perdure.admin.api.http.routes import VERSION_MAX, VERSION_MIN
from perdure.cluster.protocol.membership import MemberState
from perdure.core.errors import PartitionUnavailable

# The Restate version that is reported to clients, which use it to decide which requests to send.
COMPATIBLE_VERSION = "1.7.0"
ROUTES = Routes("node")


class Version(msgspec.Struct, kw_only=True):
    """The API and server versions, and the ingress address."""

    version: str
    min_admin_api_version: Count
    max_admin_api_version: Count
    ingress_endpoint: str
    features: dict[str, bool]
    server: str
    server_version: str


class MetadataHealth(msgspec.Struct):
    """The IDs of the nodes that are metadata voters."""

    members: list[int]


class ClusterHealth(msgspec.Struct):
    """The cluster's name and its metadata member IDs."""

    cluster_name: str
    metadata_cluster_health: MetadataHealth


@ROUTES.add(
    "GET",
    "/health",
    permission=PublicAccess.FREE,
    meaning="The node is healthy.",
    errors=(503,),
)
async def get_health(context: Context, request: Request) -> Response:
    """Check the node's health.

    Returns 503 if a partition is halted, the disk is full, or the node is stopping or has lost
    contact with its cluster. In a cluster, the check covers all engine processes on the machine.
    For liveness probes, use the node's own port instead.
    """
    check_health(context)
    if unhealthy := context.find_unhealthy_process():
        raise PartitionUnavailable(f"{unhealthy}: use another machine")
    return empty_response(200)


def check_health(context: Context) -> None:
    """Checks that this process is fully operational.

    Raises:
        PerdureError: The process is rejecting work, is isolated, or has a halted partition.
    """
    context.check_accepting()
    context.runtime.disk_space.check_reserve()
    plane = context.cluster.control_plane
    if plane is not None and plane.detector.is_isolated:
        raise PartitionUnavailable("this node has no contact with its cluster: use another node")
    if halted := context.gateway.halted():
        names = ", ".join(str(partition) for partition in halted)
        raise PartitionUnavailable(
            f"halted partitions: {names} of {context.gateway.partition_count}; the others are "
            "still serving. Restart the node. If they halt again, keep the data directory and "
            "report a bug"
        )


@ROUTES.add("GET", "/version", permission=PublicAccess.ANY_CALLER)
async def get_version(context: Context, request: Request) -> Version:
    """Get the API and server versions, and the ingress address.

    Restate's clients send this request before any other.
    """
    return Version(
        version=COMPATIBLE_VERSION,
        min_admin_api_version=VERSION_MIN,
        max_admin_api_version=VERSION_MAX,
        ingress_endpoint=context.ingress_url,
        features={},
        server="perdure",
        server_version=perdure.__version__,
    )


@ROUTES.add(
    "GET", "/cluster-health", permission=PublicAccess.ANY_CALLER, errors=(503,), is_deprecated=True
)
async def get_cluster_health(context: Context, request: Request) -> ClusterHealth:
    """Get the cluster's name and its metadata member IDs. Returns 503 if there is no quorum."""
    if context.cluster.control_plane is not None:
        await context.cluster.control_plane.membership.refresh()
    seen = context.cluster.status()
    voters = [node.node for node in seen.nodes if node.value.metadata is MemberState.VOTER]
    return ClusterHealth(seen.cluster.name, MetadataHealth([*voters]))

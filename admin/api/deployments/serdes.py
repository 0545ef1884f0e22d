"""Endpoints that ask a service's SDK to encode or decode payloads for display and editing."""

from urllib.parse import quote

from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request, Response, check_deployment_id
from perdure.core.errors import (
    AttemptError,
    DeploymentNotFound,
    ServiceNotFound,
    ServiceUnreachable,
)
from perdure.node.registry import discovery_protocol
from perdure.node.registry.discovery_protocol import (
    HTTP_1,
    DiscoveryResponse,
    TooLong,
    common_headers,
)
from perdure.node.registry.model import Deployment, Registry
from perdure.web.codec_interface import Headers
from perdure.web.request_stream import StreamFailure

DEPLOYMENT = parameters.text("deployment", "A deployment ID. Defaults to the latest deployment.")
_JSON, _BYTES = b"application/json", b"application/octet-stream"
ROUTES = Routes("services")


async def encode_payload(context: Context, request: Request) -> Response:
    """Encode JSON as a payload, using the service's SDK."""
    return await _convert(
        context, request, "encode", [(b"content-type", _JSON), (b"accept", b"*/*")]
    )


async def decode_payload(context: Context, request: Request) -> Response:
    """Decode a payload to JSON, using the service's SDK."""
    return await _convert(
        context, request, "decode", [(b"content-type", _BYTES), (b"accept", _JSON)]
    )


# The TypeScript SDK names its serializers `HANDLER/input` and `HANDLER/output`.
for _path, _endpoint, _id in (
    ("encode/{serde}", encode_payload, "encode_payload"),
    ("encode/{handler}/{serde}", encode_payload, "encode_payload_of_handler"),
    ("decode/{serde}", decode_payload, "decode_payload"),
    ("decode/{handler}/{serde}", decode_payload, "decode_payload_of_handler"),
):
    ROUTES.add(
        "POST",
        f"/internal/services/{{service}}/serdes/{_path}",
        permission=Permission.READ,
        has_raw_body=True,
        query=(DEPLOYMENT,),
        meaning="The converted payload.",
        errors=(400, 404, 500),
        id=_id,
    )(_endpoint)


async def _convert(context: Context, request: Request, verb: str, headers: Headers) -> Response:
    service = request.parameters["service"]
    deployment = _find(context.registry.registry, service, request.get(DEPLOYMENT))
    names = [
        request.parameters[each] for each in ("handler", "serde") if each in request.parameters
    ]
    path = "/".join(("", "serdes", service, verb, *(quote(name) for name in names)))
    endpoint = discovery_protocol.Endpoint(
        uri=deployment.uri,
        use_http_11=deployment.http_version == HTTP_1,
        headers=deployment.headers,
        function=deployment.function,
    )
    discovery = context.discovery
    headers = [
        *headers,
        (b"x-restate-serdes-protocol", b"v1"),
        *common_headers(endpoint, discovery.cluster_name),
    ]
    outcome = await discovery.request(endpoint, "POST", path, headers, request.body)
    match outcome:
        case StreamFailure():
            raise ServiceUnreachable(f"{endpoint.address}: {outcome.message}")
        case TooLong():
            raise AttemptError(f"{endpoint.address}: {outcome.reason}")
        case DiscoveryResponse():
            pass
    if not 200 <= outcome.status < 300:
        raise AttemptError(
            f"{endpoint.address} responded with HTTP status {outcome.status}: its SDK can't "
            f"convert payloads, or has no serializer {'/'.join(names)!r}"
        )
    return Response(200, [(b"content-type", _JSON if verb == "decode" else _BYTES)], outcome.body)


def _find(registry: Registry, service: str, deployment_id: str | None) -> Deployment:
    """Returns the requested deployment, which defaults to the service's latest."""
    chosen = registry.latest.get(service)
    if deployment_id is not None:
        chosen = check_deployment_id(deployment_id)
        if chosen not in registry.deployments:
            raise DeploymentNotFound(f"there is no deployment {chosen}")
    deployment = registry.deployments[chosen] if chosen is not None else None
    if deployment is None or service not in deployment.services:
        raise ServiceNotFound(f"there is no service {service!r}")
    return deployment

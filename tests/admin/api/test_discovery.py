"""Discovery of endpoints: the official SDK over HTTP/2 and HTTP/1.1, and faulty servers."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.ports import free_port

from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import (
    BadManifest,
    DiscoveryFailed,
    EndpointSpeaksHttp1,
    PerdureError,
)
from perdure.core.limits import MANIFEST_BYTES_MAX
from perdure.node.invoker.clients.discovery import Discovery
from perdure.node.registry.discovery_protocol import Endpoint, ManifestFound
from perdure.node.registry.manifest import MANIFEST_TYPES
from perdure.web.codec_selection import CODEC_NAMES, make_client_codec
from perdure.web.connection_pool import HttpClient

_MANIFEST = (
    b'{"protocolMode": "BIDI_STREAM", "minProtocolVersion": 5, "maxProtocolVersion": 7,'
    b' "services": [{"name": "A", "ty": "SERVICE", "handlers": [{"name": "run"}]}]}'
)
_TYPE = f"content-type: {MANIFEST_TYPES[3]}\r\n".encode()
_GOOD = b"HTTP/1.1 200 OK\r\n%bcontent-length: %d\r\n\r\n%b" % (_TYPE, len(_MANIFEST), _MANIFEST)
_BUSY = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n"
_HUGE = b"HTTP/1.1 200 OK\r\n%bcontent-length: %d\r\n\r\n" % (_TYPE, MANIFEST_BYTES_MAX + 1)

CODECS = [name for name in CODEC_NAMES if name != "auto"]


def discover(endpoint: Endpoint, codec: str) -> ManifestFound:
    async def scenario() -> ManifestFound:
        return await _discover(endpoint, codec)

    return asyncio.run(scenario())


async def _discover(endpoint: Endpoint, codec: str) -> ManifestFound:
    client = HttpClient(partial(make_client_codec, codec), SystemEntropy())
    try:
        return await Discovery(client, SystemClock(), "prod").discover(endpoint)
    finally:
        client.close()


def discover_peer(
    responses: list[bytes], *, use_http_11: bool = True, codec: str = "auto"
) -> tuple[ManifestFound, list[bytes]]:
    """Discovers a server that sends these responses, one per connection.

    Returns the result, and the requests that the server received.
    """
    requests: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        response = responses[min(len(requests), len(responses) - 1)]
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(response)
        with contextlib.suppress(ConnectionError):  # the client may disconnect early
            await writer.drain()
        writer.close()

    return asyncio.run(_discover_server(serve, requests, use_http_11, codec))


async def _discover_server(
    serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
    requests: list[bytes],
    use_http_11: bool,
    codec: str,
) -> tuple[ManifestFound, list[bytes]]:
    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        endpoint = Endpoint(
            uri=f"http://127.0.0.1:{port}/", use_http_11=use_http_11, headers={"x-token": "t"}
        )
        return await _discover(endpoint, codec), requests


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize(("use_http_11", "version"), [(False, "HTTP/2.0"), (True, "HTTP/1.1")])
def test_discovery_of_official_sdk(
    server: RunningNode, codec: str, use_http_11: bool, version: str
) -> None:
    found = discover(Endpoint(uri=f"{server.service}/", use_http_11=use_http_11), codec)
    assert found.http_version == version
    assert found.discovered.is_bidirectional == (version == "HTTP/2.0")
    assert {service.name for service in found.discovered.services} == {"Probe", "Keyed", "Flow"}


def test_discovery_request_has_cluster_name_and_headers() -> None:
    found, requests = discover_peer([_GOOD])
    assert [service.name for service in found.discovered.services] == ["A"]
    (head,) = requests
    assert head.startswith(b"GET /discover HTTP/1.1\r\n")
    lowered = head.lower()
    assert b"x-restate-cluster-name: prod\r\n" in lowered and b"x-token: t\r\n" in lowered


@pytest.mark.slow
def test_discovery_retries_after_503() -> None:
    found, requests = discover_peer([_BUSY, _BUSY, _GOOD])
    assert found.discovered.services[0].name == "A"
    assert len(requests) == 3


@pytest.mark.slow
def test_discovery_fails_after_retries() -> None:
    with pytest.raises(DiscoveryFailed, match="503"):
        discover_peer([_BUSY])


@pytest.mark.slow
def test_discovery_fails_if_connection_is_refused() -> None:
    with pytest.raises(DiscoveryFailed, match="can't connect"):
        discover(Endpoint(uri=f"http://127.0.0.1:{free_port()}/"), "auto")


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (_GOOD.replace(_TYPE, b"content-type: application/json\r\n"), BadManifest),
        (_GOOD.replace(_TYPE, b""), BadManifest),
        (_GOOD.replace(b'"run"', b'"r-n"'), BadManifest),
        (_HUGE + b"x" * (MANIFEST_BYTES_MAX + 1), BadManifest),
        (b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n", DiscoveryFailed),
        (b"HTTP/1.1 302 Found\r\nlocation: /x\r\ncontent-length: 0\r\n\r\n", DiscoveryFailed),
    ],
    ids=["json", "untyped", "misnamed", "huge", "absent", "redirect"],
)
def test_invalid_response_is_not_retried(response: bytes, error: type[PerdureError]) -> None:
    with pytest.raises(error):
        discover_peer([response])


@pytest.mark.parametrize("codec", CODECS)
def test_http1_endpoint_is_detected(codec: str) -> None:
    refusal = b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n"
    with pytest.raises(EndpointSpeaksHttp1, match="use_http_11"):
        discover_peer([refusal], use_http_11=False, codec=codec)

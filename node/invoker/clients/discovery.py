"""The service discovery client, which fetches an endpoint's manifest (its list of services).

The client retries transient failures, and ``registry/discovery_protocol.py`` interprets the
responses. Each discovery is a single admin API operation, so the client is stateless. Apart from
attempts, all other requests to endpoints also use this client.
"""

import asyncio
from collections.abc import Callable

from perdure.core.clock import Clock
from perdure.core.limits import MANIFEST_BYTES_MAX
from perdure.core.structured_logging import logger
from perdure.node.invoker.aws.lambda_caller import FunctionStream
from perdure.node.invoker.clients.request_identity import RequestIdentity
from perdure.node.invoker.interfaces import FunctionClient
from perdure.node.registry.discovery_protocol import (
    DISCOVERY_PATH,
    DiscoveryOutcome,
    DiscoveryResponse,
    Endpoint,
    ManifestFound,
    RetryDiscovery,
    TooLong,
    check_response,
    is_too_large,
    request_headers,
    retry_policy,
    target_of,
)
from perdure.web.codec_interface import Headers
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import RequestStream, StreamFailure, StreamListener

log = logger("discovery")

_Reader = Callable[[Endpoint, DiscoveryOutcome], ManifestFound | RetryDiscovery]

# Timeout and retry policy of discovery requests.
DISCOVERY_TIMEOUT_MS = 10_000
DISCOVERY_RETRIES_MAX = 4
DISCOVERY_RETRY_INITIAL_MS = 100
# Lambda functions get a longer timeout to allow for a cold start.
FUNCTION_DISCOVERY_TIMEOUT_MS = 30_000


class Discovery:
    """Discovers the services of HTTP endpoints and AWS Lambda functions."""

    def __init__(
        self,
        client: HttpClient,
        clock: Clock,
        cluster_name: str,
        identity: RequestIdentity | None = None,
        functions: FunctionClient | None = None,
    ) -> None:
        self._client = client
        self._identity = identity
        self._functions = functions
        self._clock = clock
        self.cluster_name = cluster_name

    async def discover(self, endpoint: Endpoint, read: _Reader = check_response) -> ManifestFound:
        """Fetches an endpoint's manifest. ``read`` interprets each response.

        Raises:
            DiscoveryFailed: The endpoint is unreachable or responded with an error.
            EndpointSpeaksHttp1, BadManifest, ProtocolRangeUnsupported, ReservedServiceName,
            InvalidRegistration: The response is unusable.
        """
        policy = retry_policy(DISCOVERY_RETRY_INITIAL_MS, DISCOVERY_RETRIES_MAX)
        started = self._clock.monotonic()
        retry = 0
        while True:
            headers = request_headers(endpoint, self.cluster_name)
            outcome = await self.request(endpoint, "GET", DISCOVERY_PATH, headers)
            result = read(endpoint, outcome)
            if isinstance(result, ManifestFound):
                took_ms = round((self._clock.monotonic() - started) * 1000)
                log.debug(
                    "discovery.done", address=endpoint.address, took_ms=took_ms, retries=retry
                )
                return result
            retry += 1
            delay_ms = policy.delay_ms(retry)
            if delay_ms is None:
                raise result.error
            log.debug("discovery.retry", address=endpoint.address, reason=result.error.message)
            await asyncio.sleep(delay_ms / 1000)

    async def request(
        self,
        endpoint: Endpoint,
        method: str,
        path: str,
        headers: Headers,
        body: bytes = b"",
        *,
        worker_id: str = "",
        timeout_ms: int | None = None,
    ) -> DiscoveryOutcome:
        """Sends a request to an endpoint, and returns the complete response or the failure.

        ``worker_id`` selects one of the endpoint's connected workers.
        """
        collector = _ResponseCollector()
        signed = headers if self._identity is None else self._identity.signed(path, headers)
        collector.stream = self._open(endpoint, method, path, signed, collector, worker_id)
        if body:
            collector.stream.write(body)
        collector.stream.end()
        is_function = endpoint.function is not None
        if timeout_ms is None:
            timeout_ms = FUNCTION_DISCOVERY_TIMEOUT_MS if is_function else DISCOVERY_TIMEOUT_MS
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await collector.outcome
        except TimeoutError:
            return TooLong(f"no complete response within {timeout_ms} ms", is_function)
        finally:
            collector.stream.reset()  # has no effect if the stream has ended

    def _open(
        self,
        endpoint: Endpoint,
        method: str,
        path: str,
        headers: Headers,
        listener: StreamListener,
        worker_id: str,
    ) -> RequestStream | FunctionStream:
        function = endpoint.function
        if function is not None:
            assert self._functions is not None
            return self._functions.open(function, method, path, headers, listener)
        origin, target = target_of(endpoint, path)
        return self._client.open(origin, method, target, headers, listener, worker_id=worker_id)


class _ResponseCollector:
    """A stream listener that buffers the response and resolves a future with it."""

    def __init__(self) -> None:
        self.outcome: asyncio.Future[DiscoveryOutcome] = asyncio.get_running_loop().create_future()
        self.stream: RequestStream | FunctionStream
        self._status = 0
        self._headers: Headers = []
        self._chunks: list[bytes] = []
        self._size = 0

    def on_response(self, status: int, headers: Headers) -> None:
        self._status, self._headers = status, headers

    def on_body(self, data: bytes) -> None:
        self._size += len(data)
        if is_too_large(self._size):
            self.stream.reset()
            self._chunks.clear()
            self._finish(TooLong(f"the response exceeds {MANIFEST_BYTES_MAX} bytes", True))
            return
        self._chunks.append(data)
        self.stream.consumed(len(data))

    def on_end(self) -> None:
        self._finish(
            DiscoveryResponse(
                status=self._status,
                headers=self._headers,
                body=b"".join(self._chunks),
                http_version=self.stream.http_version,
            )
        )

    def on_failed(self, failure: StreamFailure) -> None:
        self._finish(failure)

    def on_writable(self) -> None:
        pass  # The whole request body has already been written.

    def _finish(self, outcome: DiscoveryOutcome) -> None:
        if not self.outcome.done():
            self.outcome.set_result(outcome)

"""Creates the clients that a node uses to call HTTP, AWS Lambda and built-in services."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.executor import PoolExecutor
from perdure.core.limits import DELIVERY_MS_MAX, FENCE_FRESH_MS
from perdure.core.structured_logging import logger
from perdure.node.config.invoker_settings import InvokerConfig
from perdure.node.config.model import Config
from perdure.node.invoker.clients.link_local import without_link_local
from perdure.node.invoker.clients.service_tls import ServiceTls
from perdure.node.invoker.interfaces import (
    AttemptListener,
    BuiltinCaller,
    DeploymentCaller,
    FunctionClient,
    Stream,
)
from perdure.node.registry.catalogue import Route
from perdure.node.registry.model import Function
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import ClientLimits, HttpClient
from perdure.web.in_process import InProcessServer
from perdure.web.name_resolution import resolve_host
from perdure.web.request_stream import StreamListener

if TYPE_CHECKING:
    from perdure.node.invoker.aws.lambda_caller import FunctionCaller, FunctionStream
    from perdure.node.invoker.clients.discovery import Discovery
    from perdure.node.invoker.clients.request_identity import RequestIdentity

log = logger("node")

# Minimum interval between reads from a busy service connection. Each read wakes several threads.
READ_REST_MS = 1


class FunctionClients:
    """Opens streams to AWS Lambda functions, loading the Lambda client on first use."""

    def __init__(self, config: InvokerConfig) -> None:
        self._config = config
        self._caller: FunctionCaller | None = None

    def open(
        self,
        function: Function,
        method: str,
        path: str,
        headers: Headers,
        listener: StreamListener,
        may_call: Callable[[], bool] = lambda: True,
    ) -> "FunctionStream":
        if self._caller is None:
            self._caller = _open_functions(self._config)
        return self._caller.open(function, method, path, headers, listener, may_call)

    def unsent_bytes(self) -> int:
        return self._caller.unsent_bytes() if self._caller is not None else 0

    def close(self) -> None:
        """Cancels any Lambda calls that are still queued for the thread pool."""
        if self._caller is not None:
            self._caller.close()


class ServiceCaller:
    """Dispatches each attempt to the HTTP, Lambda or built-in client, according to its route."""

    def __init__(
        self, client: HttpClient, functions: FunctionClient, builtin: BuiltinCaller
    ) -> None:
        self._client = client
        self._functions = functions
        self._builtin = builtin

    def open(self, route: Route, path: str, headers: Headers, listener: AttemptListener) -> Stream:
        can_send = listener.session.can_send
        if route.function is not None:
            return self._functions.open(route.function, "POST", path, headers, listener, can_send)
        if route.is_builtin:
            return self._builtin.open(path, headers, listener)
        target = route.target(path)
        return self._client.open(
            route.origin, "POST", target, headers, listener, can_send, listener.worker
        )

    def unsent_bytes(self, route: Route) -> int:
        """Returns the number of bytes that are waiting to be sent to the route's origin.

        For a Lambda route, this is the total for all functions.
        """
        if route.function is not None:
            return self._functions.unsent_bytes()
        if route.is_builtin:
            return 0
        return self._client.unsent_bytes(route.origin)


class SigningCaller:
    """Wraps a ``DeploymentCaller``, adding signature headers to every request that it sends."""

    def __init__(self, caller: DeploymentCaller, identity: "RequestIdentity") -> None:
        self._caller = caller
        self._identity = identity

    def open(self, route: Route, path: str, headers: Headers, listener: AttemptListener) -> Stream:
        return self._caller.open(route, path, self._identity.signed(path, headers), listener)


class ServiceClients(msgspec.Struct, frozen=True):
    """All the clients that a node uses to call services."""

    client: HttpClient
    functions: FunctionClients
    signer: "RequestIdentity | None"
    # Opens unsigned streams.
    services: ServiceCaller
    # Opens the streams for attempts, and signs them if a key is configured.
    caller: DeploymentCaller

    def make_discovery(self, clock: Clock, cluster_name: str) -> "Discovery":
        """Creates the discovery client, importing its module lazily to keep startup fast."""
        from perdure.node.invoker.clients.discovery import Discovery

        return Discovery(self.client, clock, cluster_name, self.signer, self.functions)

    def close(self) -> None:
        """Closes all connections; open streams fail."""
        self.client.close()
        self.functions.close()


def open_service_clients(
    config: Config,
    clock: Clock,
    entropy: Entropy,
    builtin: BuiltinCaller,
    in_process: Mapping[str, InProcessServer] | None = None,
) -> ServiceClients:
    """Creates the clients from the configuration.

    ``in_process`` maps host names to services that run in this process.

    Raises:
        PerdureError: The signing key or a TLS file is unusable.
    """
    path = config.invoker.request_identity_private_key_pem_file
    signer = None
    if path is not None:
        from perdure.node.invoker.clients.request_identity import RequestIdentity, read_signing_key

        signer = RequestIdentity(read_signing_key(path), clock)
        log.info("node.identity", public_key=signer.public_form)
    tls = ServiceTls(config.invoker)
    client = HttpClient(
        partial(make_client_codec, config.http_core.value),
        entropy,
        config.invoker.connect_timeout_ms,
        _client_limits(config),
        clock=clock,
        resolve=resolve_host if config.invoker.allow_link_local else without_link_local(),
        in_process=in_process,
        make_tls=tls.make_context,
        tls_version=tls.version,
    )
    functions = FunctionClients(config.invoker)
    services = ServiceCaller(client, functions, builtin)
    caller = services if signer is None else SigningCaller(services, signer)
    return ServiceClients(client, functions, signer, services, caller)


def _client_limits(config: Config) -> ClientLimits:
    # On a single node no other node can take over, so late requests are still correct.
    is_clustered = config.is_clustered
    return ClientLimits(
        keep_alive_interval_ms=config.invoker.keep_alive_interval_ms,
        keep_alive_timeout_ms=config.invoker.keep_alive_timeout_ms,
        pause_ms_max=FENCE_FRESH_MS if is_clustered else None,
        delivery_ms_max=DELIVERY_MS_MAX if is_clustered else None,
        read_rest_ms=READ_REST_MS,
    )


def _open_functions(invoker: InvokerConfig) -> "FunctionCaller":
    from perdure.node.invoker.aws.aws_lambda import AwsLambda, AwsOptions
    from perdure.node.invoker.aws.lambda_caller import FunctionCaller

    options = AwsOptions(
        profile=invoker.aws_profile,
        external_id=invoker.aws_assume_role_external_id,
        connect_timeout_ms=invoker.connect_timeout_ms,
        calls_max=invoker.lambda_calls_max,
    )
    threads = PoolExecutor("lambda", invoker.lambda_calls_max)
    return FunctionCaller(
        AwsLambda(options),
        threads,
        invoker.lambda_calls_max,
        invoker.request_compression_threshold,
    )

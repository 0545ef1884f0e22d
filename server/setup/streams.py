"""Sets up a node's access to the streams in all partitions."""

from collections.abc import Callable
from functools import cache

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId, PartitionId, partition_key_of
from perdure.core.limits import ROUTE_REQUEST_TIMEOUT_MS
from perdure.node.builtin.node_calls import NodeCalls
from perdure.node.builtin.services import BuiltinServices
from perdure.node.config.enums import StreamKeep
from perdure.node.config.model import Config, advertised
from perdure.node.config.stream_settings import StreamsConfig
from perdure.node.ingress.streams import StreamOptions
from perdure.node.registry.registry_store import RegistryStore
from perdure.node.ruleset.store import RuleStore
from perdure.node.runtime.base import Runtime
from perdure.node.runtime.modes import as_cluster
from perdure.node.streams.append_handler import AppendHandler
from perdure.node.streams.notifier import WakeDelivery, WebhookGuard
from perdure.node.streams.partition_streams import StreamLimits
from perdure.node.streams.requests import (
    Read,
    Request,
    StreamResponse,
    decode_request,
    decode_response,
    encode,
)
from perdure.node.streams.stream_access import StreamAccess
from perdure.node.streams.stream_followers import Notify, ignore
from perdure.node.streams.subscription_service import SubscriptionPorts, SubscriptionService
from perdure.node.webhooks.endpoints import NodeWebhooks
from perdure.node.webhooks.signatures import SigningKey


class NodeStreams:
    """Wires up the components that let clients, handlers and other nodes read and write streams.

    The constructor registers the built-in stream services, and ``open`` connects them once the
    partitions are running. ``find_url`` returns the ingress URL, or an empty string if the ingress
    isn't listening yet.
    """

    def __init__(
        self, config: Config, builtin: BuiltinServices, find_url: Callable[[], str]
    ) -> None:
        self._config = config.streams
        self._handler = AppendHandler(builtin)
        self.subscriptions = SubscriptionService(builtin)
        self._guard = WebhookGuard(config.streams.webhooks, config.ingress.bind_address.is_loopback)
        self._find_url = find_url
        self._expected_url = _known_ingress_url(config)
        self._url = ""
        self.options = StreamOptions(
            may_create=self._config.create,
            is_public=self._config.public_cache,
            subscriptions=self.subscriptions,
            address=(config.ingress.advertised_address or "").rstrip("/"),
        )

    def url(self) -> str:
        """Returns the base URL that services use for streams, or an empty string if unknown."""
        if not self._url:
            self._url = self._find_url()
        return self._url or self._expected_url

    def open(
        self,
        runtime: Runtime,
        transport: Transport | None,
        webhooks: NodeWebhooks | None,
        registry: RegistryStore,
        rule_store: RuleStore,
    ) -> StreamAccess:
        """Connects streams to the runtime, and starts serving them to other nodes.

        ``transport`` is None on a single node. ``rule_store`` holds the key that signs webhook
        requests to stream consumers.
        """

        assert webhooks is not None

        def find_caller(call: InvocationId) -> InvocationId | None:
            row = runtime.gateway.store(partition_key_of(call)).invocations.get(call)
            return row.spec.source.invocation if row is not None else None

        self._handler.find_caller = find_caller
        notify = self.subscriptions.notify
        access = _open_access(runtime, self._config, transport, notify)
        self._handler.access = access
        clock, entropy, client = runtime.clock, SystemEntropy(), webhooks.delivery.client
        key = cache(lambda: SigningKey(rule_store.ruleset.signing_key))
        ports = SubscriptionPorts(
            access=access,
            calls=NodeCalls(runtime.gateway, lambda: registry.catalogue, clock, entropy),
            delivery=WakeDelivery(access, client, self._guard, key, clock),
            guard=self._guard,
            key=key,
            clock=clock,
            entropy=entropy,
        )
        self.subscriptions.open(ports)
        return access


def _open_access(
    runtime: Runtime,
    config: StreamsConfig,
    transport: Transport | None,
    notify: Notify = ignore,
) -> StreamAccess:
    limits = StreamLimits(bytes_max=config.bytes_max, drops_oldest=config.keep is StreamKeep.LATEST)
    partitions, count = runtime.partitions, runtime.identity.partition_count
    cluster = as_cluster(runtime)
    if transport is None or cluster is None:
        return StreamAccess(partitions, count, runtime.clock, limits, notify=notify)
    from perdure.node.streams.stream_messages import AskStream, StreamAnswered

    async def query_node(node: NodeId, partition: PartitionId, request: Request) -> StreamResponse:
        wait_ms = request.wait_ms if isinstance(request, Read) else 0
        timeout_s = (ROUTE_REQUEST_TIMEOUT_MS + wait_ms) / 1000
        response = await transport.request(node, AskStream(partition, encode(request)), timeout_s)
        return decode_response(response.answer)

    streams = StreamAccess(
        partitions, count, runtime.clock, limits, cluster.gateway.call_leader, query_node, notify
    )

    def reply(_: Peer, message: AskStream, respond: Respond) -> None:
        def on_response(response: StreamResponse | PerdureError) -> None:
            if isinstance(response, PerdureError):
                respond(response)
            else:
                respond(StreamAnswered(encode(response)))

        streams.serve_node(message.partition, decode_request(message.request), on_response)

    transport.serve(AskStream, reply)
    return streams


def _known_ingress_url(config: Config) -> str:
    """Predicts the ingress URL, or returns an empty string if it depends on an ephemeral port.

    Recovered invocations need the URL, and their attempts can start before the ingress opens.
    """
    ingress = config.ingress
    address, url = ingress.bind_address, ingress.advertised_address
    if not address.port:
        return url or ""
    return advertised(url, address, address.port, has_tls=config.has_tls)

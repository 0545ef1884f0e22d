"""Validates user-supplied librdkafka properties, and builds client configurations."""

from collections.abc import Mapping
from difflib import get_close_matches
from importlib.util import find_spec

from perdure.core.errors import BadRequest
from perdure.node.sources.aws_msk import SignIn, make_sign_in
from perdure.node.sources.settings import AUTH, AWS_MSK, OWN_PREFIX, revealed

_GROUP = "group.id"
_DEFAULTS = {"client.id": "perdure", "queued.max.messages.kbytes": "16384"}
OF_READERS = {
    "enable.auto.commit": "false",
    "enable.auto.offset.store": "false",
    "enable.partition.eof": "true",
    "auto.offset.reset": "error",
}
"""Mandatory consumer settings: perdure manages offsets itself, and relies on EOF events."""
_SIGNED = {"security.protocol": "SASL_SSL", "sasl.mechanisms": "OAUTHBEARER"}
_REJECTED = ("plugin.library.paths", "sasl.kerberos.kinit.cmd", "ssl.engine.location")
"""Forbidden properties, which would let users run programs or load code on the node."""
_UNKNOWN = ("No such configuration property", "not supported")
_OF_JAVA = {
    "sasl.jaas.config": "sasl.username and sasl.password",
    "ssl.keystore.type": "ssl.keystore.location",
    "ssl.truststore.location": "ssl.ca.location",
    "ssl.truststore.password": "ssl.ca.location",
}
"""Maps properties of the Java client to their librdkafka equivalents."""
_NAMES = """
acks allow.auto.create.topics api.version.fallback.ms api.version.request
api.version.request.timeout.ms auto.commit.enable auto.commit.interval.ms auto.offset.reset
batch.num.messages batch.size bootstrap.servers broker.address.family broker.address.ttl
broker.version.fallback builtin.features check.crcs client.dns.lookup client.id client.rack
client.software.name client.software.version compression.codec compression.level compression.type
connections.max.idle.ms consume.callback.max.messages coordinator.query.interval.ms debug
delivery.timeout.ms enable.auto.commit enable.auto.offset.store
enable.gapless.guarantee enable.idempotence enable.metrics.push enable.partition.eof
enable.random.seed enable.sasl.oauthbearer.unsecure.jwt enable.sparse.connections
enable.ssl.certificate.verification fetch.error.backoff.ms fetch.max.bytes fetch.message.max.bytes
fetch.min.bytes fetch.queue.backoff.ms fetch.wait.max.ms group.id group.instance.id group.protocol
group.protocol.type group.remote.assignor heartbeat.interval.ms https.ca.location https.ca.pem
internal.termination.signal isolation.level linger.ms log.connection.close log.queue log.thread.name
log_level max.in.flight max.in.flight.requests.per.connection max.partition.fetch.bytes
max.poll.interval.ms max.poll.records message.copy.max.bytes message.max.bytes
message.send.max.retries message.timeout.ms metadata.broker.list metadata.max.age.ms
metadata.recovery.rebootstrap.trigger.ms metadata.recovery.strategy metadata.request.timeout.ms
offset.store.method offset.store.path offset.store.sync.interval.ms partition.assignment.strategy
partitioner produce.offset.report queue.buffering.backpressure.threshold queue.buffering.max.kbytes
queue.buffering.max.messages queue.buffering.max.ms queued.max.messages.kbytes queued.min.messages
queuing.strategy receive.message.max.bytes reconnect.backoff.jitter.ms reconnect.backoff.max.ms
reconnect.backoff.ms request.required.acks request.timeout.ms retries retry.backoff.max.ms
retry.backoff.ms sasl.kerberos.keytab sasl.kerberos.min.time.before.relogin sasl.kerberos.principal
sasl.kerberos.service.name sasl.mechanism sasl.mechanisms sasl.oauthbearer.assertion.algorithm
sasl.oauthbearer.assertion.claim.aud sasl.oauthbearer.assertion.claim.exp.seconds
sasl.oauthbearer.assertion.claim.iss sasl.oauthbearer.assertion.claim.jti.include
sasl.oauthbearer.assertion.claim.nbf.seconds sasl.oauthbearer.assertion.claim.sub
sasl.oauthbearer.assertion.file sasl.oauthbearer.assertion.jwt.template.file
sasl.oauthbearer.assertion.private.key.file sasl.oauthbearer.assertion.private.key.passphrase
sasl.oauthbearer.assertion.private.key.pem sasl.oauthbearer.client.credentials.client.id
sasl.oauthbearer.client.credentials.client.secret sasl.oauthbearer.client.id
sasl.oauthbearer.client.secret sasl.oauthbearer.config sasl.oauthbearer.extensions
sasl.oauthbearer.grant.type sasl.oauthbearer.metadata.authentication.type sasl.oauthbearer.method
sasl.oauthbearer.scope sasl.oauthbearer.sub.claim.name sasl.oauthbearer.token.endpoint.url
sasl.password sasl.username security.protocol session.timeout.ms share.acknowledgement.mode
socket.blocking.max.ms socket.connection.setup.timeout.ms socket.keepalive.enable socket.max.fails
socket.nagle.disable socket.receive.buffer.bytes socket.send.buffer.bytes socket.timeout.ms
ssl.ca.location ssl.ca.pem ssl.certificate.location ssl.certificate.pem ssl.cipher.suites
ssl.crl.location ssl.curves.list ssl.endpoint.identification.algorithm ssl.key.location
ssl.key.password ssl.key.pem ssl.keystore.location ssl.keystore.password ssl.providers
ssl.sigalgs.list statistics.interval.ms sticky.partitioning.linger.ms test.mock.broker.rtt
test.mock.num.brokers topic.blacklist topic.metadata.propagation.max.ms
topic.metadata.refresh.fast.cnt topic.metadata.refresh.fast.interval.ms
topic.metadata.refresh.interval.ms topic.metadata.refresh.sparse transaction.timeout.ms
transactional.id
"""
KNOWN = frozenset(_NAMES.split())


def check_properties(properties: Mapping[str, str]) -> None:
    """Validates user-supplied property names, other than those starting with ``perdure.``.

    Raises:
        BadRequest: A property is unknown or forbidden, or ``group.id`` is empty.
    """
    for name in properties:
        if name in _REJECTED:
            raise BadRequest(f"{name} isn't allowed here")
        if name.startswith(OWN_PREFIX) or name in KNOWN or is_in_library(name):
            continue
        close = get_close_matches(name, KNOWN, n=1, cutoff=0.5)
        better = _OF_JAVA.get(name) or (close[0] if close else "")
        hint = f"did you mean {better}?" if better else "use librdkafka's property names"
        raise BadRequest(f"there is no property {name}: {hint}")
    if properties.get(_GROUP) == "":
        raise BadRequest(f"{_GROUP} is empty: omit it, or specify a group")


def is_in_library(name: str) -> bool:
    """Returns whether the installed librdkafka recognizes a property.

    The library may support newer properties than the ones that perdure lists.
    """
    if "_" in name or find_spec("confluent_kafka") is None:  # names with "_" are callbacks
        return False
    from confluent_kafka import KafkaException, Producer

    try:
        Producer({name: "", "log_level": 0})
    except KafkaException as error:  # a known property may also reject the empty value
        return not any(reason in str(error) for reason in _UNKNOWN)
    except (TypeError, ValueError):  # the property doesn't accept a string
        return False
    return True


def make_config(
    id: str, properties: Mapping[str, str], options: Mapping[str, str]
) -> dict[str, str | SignIn]:
    """Builds the librdkafka configuration for the subscription ``id``.

    The subscription's ``options`` override the connection's ``properties``. ``group.id`` defaults
    to the subscription's ID.

    Raises:
        ValueError: A secret can't be read, or a property is invalid.
    """
    config = _DEFAULTS | {_GROUP: id} | revealed(properties) | revealed(options)
    if (rejected := next((name for name in _REJECTED if name in config), None)) is not None:
        raise ValueError(f"{rejected} isn't allowed here")
    if not config[_GROUP]:  # librdkafka would abort the process
        raise ValueError(f"{_GROUP} is empty")
    if properties.get(AUTH) != AWS_MSK:
        return {**config}
    brokers = config.get("bootstrap.servers") or config.get("metadata.broker.list", "")
    return {**_SIGNED, "oauth_cb": make_sign_in(brokers), **config}

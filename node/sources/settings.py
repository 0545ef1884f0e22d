"""Makes connections and subscriptions from the settings of users. Pure."""

import re
from collections.abc import Mapping

import msgspec

from perdure.core.errors import BadRequest, SubscriptionInvalid
from perdure.core.limits import SOURCE_OPTION_CHARACTERS_MAX, SOURCE_OPTIONS_MAX, SOURCE_PENDING_MAX
from perdure.node.registry.catalogue import Catalogue
from perdure.node.webhooks.secrets import check_reference, read_secret

REDACTED = "***"
"""Shown instead of a secret. Clients of the reference server know exactly this text."""
BEGINNING = "beginning"
END = "end"
OWN_PREFIX = "perdure."
PENDING_MAX = "perdure.pending.max"
ON_POISON = "perdure.on.poison"
AUTH = "perdure.auth"
AWS_MSK = "aws-msk"
_SINK = "service://"
_SOURCE = re.compile(r"([a-z][a-z0-9]*)://([^/?#]+)/([^/?#]+)", re.ASCII)
_SECRETS = (
    *("password", "secret", "passphrase", "jaas.config", "sasl.username", "key.pem"),
    "oauthbearer.config",
)
_SECRET_PREFIXES = ("env:", "file:")
_READING = (
    *(OWN_PREFIX, "auto.offset.", "client.id", "fetch.", "group.id", "isolation.level"),
    *("max.partition.", "max.poll.", "message.max.", "queued."),
)
"""How options begin that say how a subscription is read, and not from where."""


class OwnOptions(msgspec.Struct, frozen=True):
    """Options of a subscription for perdure itself.

    ``parks``: a record that can't be a call is parked, else reading stops at it.
    """

    pending_max: int
    parks: bool

    @staticmethod
    def read(options: Mapping[str, str]) -> "OwnOptions":
        """Reads options that were checked."""
        pending_max = int(options.get(PENDING_MAX, SOURCE_PENDING_MAX))
        return OwnOptions(pending_max, options.get(ON_POISON, "park") == "park")


def clean_url(url: str) -> str:
    """Returns a source or sink without spaces around it, and with its scheme in lower case."""
    scheme, separator, rest = url.strip().partition("://")
    return f"{scheme.lower()}{separator}{rest}" if separator else scheme


def split_source(source: str) -> tuple[str, str, str]:
    """Returns scheme, connection and path of a source, such as ``kafka://main/orders``.

    Raises:
        SubscriptionInvalid: it has another form.
    """
    match = _SOURCE.fullmatch(source)
    if match is None:
        raise SubscriptionInvalid(
            f"source {source!r}: expected kafka://CLUSTER/TOPIC or postgres://DATABASE/TABLE, with "
            "a cluster or database that you have added"
        )
    return match[1], match[2], match[3]


def split_sink(sink: str) -> tuple[str, str]:
    """Returns service and handler of a sink, such as ``service://Orders/placed``.

    Raises:
        SubscriptionInvalid: it has another form.
    """
    service, slash, handler = sink.removeprefix(_SINK).partition("/")
    if not (sink.startswith(_SINK) and service and slash and handler) or "/" in handler:
        raise SubscriptionInvalid(f"sink {sink!r}: expected service://SERVICE/HANDLER")
    return service, handler


def check_sink(sink: str, catalogue: Catalogue) -> None:
    """Checks that records can call a handler.

    Raises:
        SubscriptionInvalid: it isn't registered, or only other handlers may call it.
    """
    service, handler = split_sink(sink)
    route = catalogue.latest(service, handler)
    if route is None or route.is_builtin:
        raise SubscriptionInvalid(
            f"there is no handler {service}/{handler}: register its deployment first"
        )
    if not route.effective.public:
        raise SubscriptionInvalid(f"{service}/{handler} is private: only handlers may call it")


def check_options(options: Mapping[str, str]) -> None:
    """Checks the options of a subscription, or the properties of a connection.

    Raises:
        BadRequest: there are too many, or one of our own is wrong.
    """
    if len(options) > SOURCE_OPTIONS_MAX:
        raise BadRequest(f"there are {len(options)} options, but the limit is {SOURCE_OPTIONS_MAX}")
    for name, value in options.items():
        if len(name) + len(value) > SOURCE_OPTION_CHARACTERS_MAX:
            raise BadRequest(f"{name}: more than {SOURCE_OPTION_CHARACTERS_MAX} characters")
        if value == REDACTED:
            raise BadRequest(f"{name}: {REDACTED} is a placeholder: provide the actual secret")
        if value.startswith(_SECRET_PREFIXES) and is_secret(name):
            try:
                check_reference(value)
            except ValueError as error:
                raise BadRequest(f"{name}: {error}") from error
        if name.startswith(OWN_PREFIX):
            _check_own(name, value)


def _check_own(name: str, value: str) -> None:
    match name:
        case "perdure.pending.max":
            if not (value.isascii() and value.isdecimal() and len(value) < 10 and int(value)):
                raise BadRequest(f"{name}: {value!r} is not a positive integer")
        case "perdure.on.poison":
            if value not in ("park", "pause"):
                raise BadRequest(f"{name}: {value!r} is neither park nor pause")
        case "perdure.auth":
            if value != AWS_MSK:
                raise BadRequest(f"{name}: {value!r} is unknown: use {AWS_MSK}, or omit it")
        case _:
            raise BadRequest(
                f"there is no option {name}: use {PENDING_MAX} or {ON_POISON} for a subscription, "
                f"{AUTH} for a Kafka cluster"
            )


def is_secret(name: str) -> bool:
    """Returns whether a property has a secret, by its name."""
    lower = name.lower()
    return any(each in lower for each in _SECRETS)


def redirects(options: Mapping[str, str]) -> bool:
    """Returns whether options of a subscription change the connection itself."""
    return not all(name.startswith(_READING) for name in options)


def redacted(options: Mapping[str, str]) -> dict[str, str]:
    """Returns options as people may see them."""
    return {name: REDACTED if is_secret(name) else value for name, value in options.items()}


def revealed(options: Mapping[str, str]) -> dict[str, str]:
    """Returns options for a client, without our own, and with the secrets of this node.

    Raises:
        ValueError: a secret isn't where its option says.
    """
    settings: dict[str, str] = {}
    for name, value in options.items():
        if name.startswith(OWN_PREFIX):
            continue
        if value.startswith(_SECRET_PREFIXES) and is_secret(name):
            try:
                value = read_secret(value).reveal()
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from error
        settings[name] = value
    return settings

"""Parses, validates and redacts the settings of connections and subscriptions."""

import re
from collections.abc import Mapping

import msgspec

from perdure.core.errors import BadRequest, SubscriptionInvalid
from perdure.core.limits import (
    SOURCE_NAME_CHARACTERS_MAX,
    SOURCE_OPTION_CHARACTERS_MAX,
    SOURCE_OPTIONS_MAX,
    SOURCE_PENDING_MAX,
)
from perdure.core.secret import may_have_password, redact_refused
from perdure.engine.tables.ruleset import ALL_HANDLERS
from perdure.node.registry.catalogue import Catalogue
from perdure.node.webhooks.secrets import check_reference, read_secret

REDACTED = "***"
"""The placeholder for a secret. Restate's clients expect exactly this string."""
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
"""Prefixes of the options that affect how records are read, but not where they come from."""


class OwnOptions(msgspec.Struct, frozen=True):
    """The ``perdure.*`` options of a subscription."""

    pending_max: int
    # True to park a poison record and continue, or False to stop at it.
    parks: bool

    @staticmethod
    def read(options: Mapping[str, str]) -> "OwnOptions":
        """Parses the options, which must already have been validated by ``check_options``."""
        pending_max = int(options.get(PENDING_MAX, SOURCE_PENDING_MAX))
        return OwnOptions(pending_max, options.get(ON_POISON, "park") == "park")


def clean_url(url: str) -> str:
    """Strips whitespace from a source or sink URL, and lowercases its scheme."""
    scheme, separator, rest = url.strip().partition("://")
    return f"{scheme.lower()}{separator}{rest}" if separator else scheme


def split_source(source: str) -> tuple[str, str, str]:
    """Splits a URL such as ``kafka://main/orders`` into its scheme, connection and path.

    Raises:
        SubscriptionInvalid: The URL is malformed.
    """
    match = _SOURCE.fullmatch(source)
    if match is None or may_have_password(source):  # other errors would quote its parts
        raise SubscriptionInvalid(
            f"source {redact_refused(source)!r}: expected kafka://CLUSTER/TOPIC or "
            "postgres://DATABASE/TABLE, with a cluster or database that you have added"
        )
    return match[1], match[2], match[3]


def split_sink(sink: str) -> tuple[str, str]:
    """Splits a URL such as ``service://Orders/placed`` into its service and handler.

    Raises:
        SubscriptionInvalid: The URL is malformed.
    """
    service, slash, handler = sink.removeprefix(_SINK).partition("/")
    if not (sink.startswith(_SINK) and service and slash and handler) or "/" in handler:
        raise SubscriptionInvalid(
            f"sink {redact_refused(sink)!r}: expected service://SERVICE/HANDLER"
        )
    return service, handler


def check_source(source: str) -> None:
    """Validates the source URL of a new subscription. Stored ones may have longer names.

    Raises:
        SubscriptionInvalid: The URL is malformed, or its topic or table name is too long.
    """
    if (length := len(split_source(source)[2])) > SOURCE_NAME_CHARACTERS_MAX:
        raise SubscriptionInvalid(
            f"the name of the topic or table has {length} characters, but the limit is "
            f"{SOURCE_NAME_CHARACTERS_MAX}"
        )


def check_sink(sink: str, catalogue: Catalogue) -> None:
    """Checks that a subscription is allowed to call a handler.

    Raises:
        SubscriptionInvalid: The handler is unregistered, built in or private.
    """
    service, handler = split_sink(sink)
    if "*" in sink:
        raise SubscriptionInvalid(
            f"sink {sink!r}: the only pattern is {ALL_HANDLERS}, and it needs a postgres:// source"
        )
    route = catalogue.latest(service, handler)
    if route is None or route.is_builtin:
        raise SubscriptionInvalid(
            f"there is no handler {service}/{handler}: register its deployment first"
        )
    if not route.effective.public:
        raise SubscriptionInvalid(f"{service}/{handler} is private: only handlers may call it")


def check_options(options: Mapping[str, str]) -> None:
    """Validates a subscription's options or a connection's properties.

    Raises:
        BadRequest: There are too many options, or one of them is invalid.
    """
    if len(options) > SOURCE_OPTIONS_MAX:
        raise BadRequest(f"there are {len(options)} options, but the limit is {SOURCE_OPTIONS_MAX}")
    for name, value in options.items():
        if len(name) + len(value) > SOURCE_OPTION_CHARACTERS_MAX:
            raise BadRequest(
                f"{name}: the name and value are limited to {SOURCE_OPTION_CHARACTERS_MAX} "
                "characters in total"
            )
        if value == REDACTED:
            raise BadRequest(f"{name}: {REDACTED} is a placeholder: provide the actual secret")
        if is_reference(value) and is_secret(name):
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
    """Returns whether a property's name indicates that its value is secret."""
    lower = name.lower()
    return any(each in lower for each in _SECRETS)


def is_reference(value: str) -> bool:
    """Returns whether a secret is given by its location, as ``env:NAME`` or ``file:/path``."""
    return value.startswith(_SECRET_PREFIXES)


def redirects(options: Mapping[str, str]) -> bool:
    """Returns whether ``options`` could change where or how a subscription connects.

    Only known read options, such as ``fetch.*`` and ``group.id``, are assumed not to affect the
    connection.
    """
    return not all(name.startswith(_READING) for name in options)


def redacted(options: Mapping[str, str]) -> dict[str, str]:
    """Returns the options with secrets masked, for display."""
    return {name: REDACTED if is_secret(name) else value for name, value in options.items()}


def revealed(options: Mapping[str, str]) -> dict[str, str]:
    """Returns the options to pass to the Kafka or PostgreSQL library, with secrets in plain text.

    Secrets given as ``env:`` or ``file:`` references are read on this node. The ``perdure.*``
    options are omitted.

    Raises:
        ValueError: A referenced secret can't be read.
    """
    settings: dict[str, str] = {}
    for name, value in options.items():
        if name.startswith(OWN_PREFIX):
            continue
        if is_reference(value) and is_secret(name):
            try:
                value = read_secret(value).reveal()
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from error
        settings[name] = value
    return settings

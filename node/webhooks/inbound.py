"""Validates the settings of incoming webhooks."""

import msgspec

from perdure.core.errors import Unprocessable
from perdure.engine.tables.ruleset import Webhook
from perdure.node.config.value_types import is_header_name
from perdure.node.registry.catalogue import Catalogue
from perdure.node.ruleset.named_entries import check_name
from perdure.node.webhooks.secrets import check_reference
from perdure.node.webhooks.signatures import Digest, Encoding, Scheme, Verification
from perdure.proto.templates import Template

AWAKEABLE = "awakeable:"
HANDLER = "service://"


class WebhookSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of an incoming webhook.

    `to` is either `service://Service/handler`, or `awakeable:` followed by a template for an
    awakeable's ID. For a keyed service, `key` is a template for the key. `secrets` contains
    references of the form `env:NAME` or `file:/path`. `header`, `digest`, `encoding` and
    `id_header` configure the `hmac` scheme.
    """

    verify: Scheme
    to: str
    key: str = ""
    secrets: tuple[str, ...] = ()
    header: str = ""
    digest: Digest = Digest.SHA256
    encoding: Encoding = Encoding.HEX
    id_header: str = ""
    disabled: bool = False


def make_webhook(
    name: str, settings: WebhookSettings, catalogue: Catalogue, now_ms: int
) -> Webhook:
    """Validates a user's settings and builds an incoming webhook from them.

    Raises:
        Unprocessable, BadRequest: A setting is invalid, or the handler isn't registered.
    """
    check_name(name)
    scheme = settings.verify
    if (scheme is Scheme.NONE) != (not settings.secrets):
        need = "doesn't use a secret" if scheme is Scheme.NONE else "needs a secret"
        raise Unprocessable(f"secrets: the scheme {scheme.value} {need}")
    if (scheme is Scheme.HMAC) != bool(settings.header):
        need = "needs" if scheme is Scheme.HMAC else "doesn't accept"
        raise Unprocessable(
            f"header: the scheme {scheme.value} {need} the name of a signature header"
        )
    for option, header in (("header", settings.header), ("id_header", settings.id_header)):
        if header and not is_header_name(header):
            raise Unprocessable(f"{option}: {header!r} is not a valid header name")
    try:
        secrets = tuple(map(check_reference, settings.secrets))
    except ValueError as error:
        raise Unprocessable(str(error)) from error
    _check_target(settings, catalogue)
    return Webhook(
        scheme=scheme.value,
        to=settings.to,
        key=settings.key,
        secrets=secrets,
        header=settings.header.lower(),
        digest=settings.digest.value,
        encoding=settings.encoding.value,
        id_header=settings.id_header.lower(),
        disabled=settings.disabled,
        modified_at_ms=now_ms,
    )


def verification_of(webhook: Webhook) -> Verification:
    """Returns a webhook's signature verification settings."""
    return Verification(
        Scheme(webhook.scheme), webhook.header, Digest(webhook.digest), Encoding(webhook.encoding)
    )


def split_handler(to: str) -> tuple[str, str]:
    """Splits ``service://Service/handler`` into the service and handler names.

    Raises:
        Unprocessable: The target is malformed.
    """
    service, slash, handler = to.removeprefix(HANDLER).partition("/")
    if not to.startswith(HANDLER) or not slash or "/" in handler:
        raise Unprocessable(
            f"to: {to!r} is neither service://Service/handler nor awakeable:TEMPLATE. Set an "
            "object's key separately, with `key`"
        )
    return service, handler


def _check_target(settings: WebhookSettings, catalogue: Catalogue) -> None:
    Template(settings.key)
    if settings.to.startswith(AWAKEABLE):
        if Template(settings.to.removeprefix(AWAKEABLE)).is_constant or settings.key:
            raise Unprocessable(
                "to: specify where to find the id, as in awakeable:{input:/callback_id}"
            )
        return
    service_name, handler = split_handler(settings.to)
    service = catalogue.service(service_name)
    if service is None or handler not in service.handlers:
        raise Unprocessable(f"to: there is no handler {service_name}/{handler}: register it first")
    if service.type.is_keyed != bool(settings.key):
        need = "needs" if service.type.is_keyed else "has"
        raise Unprocessable(
            f"key: {service_name} {need} {'a' if service.type.is_keyed else 'no'} key"
        )

"""Receives incoming webhooks, turning each request into a handler call or an awakeable's result.

A request with an invalid signature is never stored. The signature authenticates the sender, so no
API key is needed even if the port requires authentication.
"""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple
from urllib.parse import unquote

from perdure.access.authenticator import check_permission
from perdure.access.permissions import Permission
from perdure.access.recorded_headers import RecordedHeaders
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import (
    BadRequest,
    NotFound,
    PerdureError,
    WebhookRefused,
    WebhookSecretUnusable,
)
from perdure.core.ids import IdError, parse_awakeable_id
from perdure.core.structured_logging import logger
from perdure.engine.commands.commands import Invoke, Signal
from perdure.engine.tables.invocations import HandlerKind, Source, SourceKind
from perdure.engine.tables.ruleset import Webhook
from perdure.node.ingress.awakeables import make_signal, read_value
from perdure.node.ingress.public_routes import WEBHOOKS
from perdure.node.ingress.webhook_events import check_readable, convert_form, read_event
from perdure.node.registry.calls import HandlerCall, resolve
from perdure.node.registry.catalogue import Catalogue
from perdure.node.registry.input_check import check_decodable
from perdure.node.ruleset.register import Ruleset
from perdure.node.webhooks.inbound import AWAKEABLE, split_handler, verification_of
from perdure.node.webhooks.secrets import read_secret
from perdure.node.webhooks.signatures import Scheme, WrongSignature, verify
from perdure.proto.templates import MISSING, Template, TemplateValues
from perdure.web.exchange import Exchange
from perdure.web.header_fields import combine

log = logger("webhook")

# How long a rejected request is reported as a problem. Many senders redeliver within this time, and
# a stray request from someone who knows the URL shouldn't raise a permanent alarm.
WEBHOOK_REJECTION_SHOWN_MS = 24 * 3600 * 1000


_NOT_FORWARDED = frozenset({"connection", "host", "content-length", "transfer-encoding"})
_RESERVED = ("x-restate-", "x-perdure-")
"""Handlers trust these headers, so only the server may set them."""
_WORKFLOWS = (HandlerKind.WORKFLOW_RUN, HandlerKind.WORKFLOW_SHARED)
_SOURCE = Source(SourceKind.INGRESS)


class _Problem(NamedTuple):
    """Records what was wrong with a webhook's request, and when.

    The ``webhook`` field holds the settings at that time. The record is discarded if they change.
    """

    webhook: Webhook
    reason: str
    at_ms: int


class WebhookReceiver:
    """Converts incoming webhook requests to commands after verifying their signatures.

    For monitoring, the receiver keeps request counts and the latest rejection for each webhook.
    """

    def __init__(
        self,
        ruleset: Callable[[], Ruleset],
        catalogue: Callable[[], Catalogue],
        clock: Clock,
        entropy: Entropy,
    ) -> None:
        self._ruleset = ruleset
        self._catalogue = catalogue
        self._clock = clock
        self._entropy = entropy
        # Request counts, keyed by webhook name and outcome.
        self.outcomes: Counter[tuple[str, str]] = Counter()
        self._last_rejections: dict[str, _Problem] = {}
        self._missing_keys: dict[str, _Problem] = {}

    def failing(self) -> dict[str, str]:
        """Maps the name of each failing webhook to its latest error message.

        A webhook is failing if its latest request was rejected. A rejection expires after a day, or
        when the webhook's settings change. This method also deletes expired rejections.
        """
        return self._current(self._last_rejections)

    def missing_keys(self) -> dict[str, str]:
        """Describes, by webhook name, the object keys that events without a key have shared.

        Like a rejection, this expires after a day, but later events don't clear it.
        """
        return self._current(self._missing_keys)

    def _current(self, problems: dict[str, _Problem]) -> dict[str, str]:
        """Deletes the problems that have expired, and returns the reasons for the others."""
        webhooks = self._ruleset().webhooks
        begin_ms = self._clock.now_ms() - WEBHOOK_REJECTION_SHOWN_MS
        for name, problem in list(problems.items()):
            if webhooks.get(name) != problem.webhook or problem.at_ms <= begin_ms:
                del problems[name]
        return {name: each.reason for name, each in problems.items()}

    def receive(self, exchange: Exchange, recorded: RecordedHeaders) -> Invoke | Signal:
        """Verifies a request, and converts it to a handler call or an awakeable's completion.

        Whether the request was accepted or rejected is recorded for monitoring.

        Raises:
            NotFound: The webhook is unknown or disabled, or its handler is no longer registered.
            WebhookRefused, RightMissing: The signature is invalid, or the sender isn't authorized.
            BadRequest: The request has no valid key or id, or the handler can't read the event.
            WebhookSecretUnusable: The secret is missing on this node, or is malformed.
        """
        name = unquote(exchange.target.removeprefix(WEBHOOKS).partition("?")[0])
        webhook = self._ruleset().webhooks.get(name)
        if webhook is None or webhook.disabled:
            raise NotFound(f"there is no webhook {name!r}, or it is disabled")
        try:
            command = self._make_command(name, webhook, exchange, recorded)
        except PerdureError as error:
            is_rejected = isinstance(error, WebhookRefused)
            self.outcomes[name, "wrong_signature" if is_rejected else "refused"] += 1
            self._last_rejections[name] = _Problem(webhook, error.message, self._clock.now_ms())
            raise
        self.outcomes[name, "accepted"] += 1
        self._last_rejections.pop(name, None)
        return command

    def _make_command(
        self, name: str, webhook: Webhook, exchange: Exchange, recorded: RecordedHeaders
    ) -> Invoke | Signal:
        fields = combine(exchange.headers)
        delivery = self._verify(name, webhook, fields, exchange.body)
        fields, body = read_event(fields, exchange.body)
        if webhook.to.startswith(AWAKEABLE):
            values = TemplateValues(headers=fields, input=body)
            check_readable(webhook, None, fields, body, body)
            if webhook.scheme == Scheme.NONE:
                check_permission(exchange.caller, Permission.COMPLETE)
            return _complete(webhook, values, body, fields.get("content-type", ""))
        service, handler = split_handler(webhook.to)
        catalogue = self._catalogue()
        route = catalogue.latest(service, handler)
        target = route.handler if route is not None else None
        fields, body, keyed_body = convert_form(webhook, target, fields, body)
        check_readable(webhook, target, fields, body, keyed_body)
        values = TemplateValues(headers=fields, input=keyed_body)
        template = Template(webhook.key)
        complete_key = template.fill_if_complete(values)
        key = (complete_key or template.fill(values)) if webhook.key else None
        if webhook.scheme == Scheme.NONE:
            check_permission(exchange.caller, Permission.CALL, service, handler, key)
        if webhook.key and route is not None:
            self._check_key(name, webhook, route.handler.kind, complete_key)
        check_decodable(catalogue, service, handler, body)
        kind = None if route is None else route.reusable_kind or route.handler.kind
        is_delivery = delivery is not None and kind != HandlerKind.WORKFLOW_RUN  # that runs once
        call = HandlerCall(
            service=service,
            handler=handler,
            key=key,
            input=body,
            headers=tuple(
                field for field in recorded.select(fields).items() if _is_forwarded(field[0])
            ),
            idempotency_key=f"{name}:{delivery}" if is_delivery else None,
            is_delivery=is_delivery,
        )
        return resolve(catalogue, call, _SOURCE, self._clock, self._entropy)

    def _check_key(self, name: str, webhook: Webhook, kind: int, key: str | None) -> None:
        """Rejects a workflow's event if its ``key`` is missing, and reports an object's event.

        An object handles every event, even under a shared key. A workflow runs once per key, so it
        would drop all but the first.
        """
        if not key and kind in _WORKFLOWS:
            raise BadRequest(
                f"the event has no value for the workflow's key {webhook.key!r}: correct the "
                "webhook's key, or configure the sender to omit such events"
            )
        if key is None:
            reason = f"{MISSING!r} was used for the missing value in {webhook.key!r}"
            self._missing_keys[name] = _Problem(webhook, reason, self._clock.now_ms())

    def _verify(
        self, name: str, webhook: Webhook, fields: dict[str, str], body: bytes
    ) -> str | None:
        """Verifies the signature, and returns the delivery ID or idempotency key, if any."""
        now_ms = self._clock.now_ms()
        try:
            secrets = [read_secret(reference).reveal() for reference in webhook.secrets]
            delivery = verify(verification_of(webhook), fields, body, secrets, now_ms)
        except WrongSignature as wrong:
            raise WebhookRefused(f"webhook {name}: {wrong}") from wrong
        except ValueError as error:
            log.warning("webhook.secret.unusable", name=name, reason=error)
            raise WebhookSecretUnusable(
                f"this node can't verify the webhook {name}: see its log"
            ) from error
        return fields.get(webhook.id_header) or delivery or fields.get("idempotency-key") or None


def _complete(webhook: Webhook, values: TemplateValues, body: bytes, content_type: str) -> Signal:
    text = Template(webhook.to.removeprefix(AWAKEABLE)).fill(values)
    try:
        target = parse_awakeable_id(text)
    except IdError as error:
        raise BadRequest(f"{text!r} is not a valid awakeable id: {error}") from error
    if target is None:
        raise BadRequest(f"{text!r} is from an old protocol version: nothing is waiting for it")
    return make_signal(*target, True, read_value(body, content_type))


def _is_forwarded(name: str) -> bool:
    return name not in _NOT_FORWARDED and not name.startswith(_RESERVED)

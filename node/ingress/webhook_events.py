"""Extracts the event from a webhook request, and checks that the handler can read it.

Senders don't redeliver an event once it has been accepted. An unreadable event is therefore
rejected up front, with a reason that the sender can display.
"""

from urllib.parse import parse_qsl

from perdure.core.errors import BadRequest
from perdure.engine.tables.ruleset import Webhook
from perdure.node.ingress.content_types import is_json, matches
from perdure.node.ingress.webhook_forms import form_to_json
from perdure.node.registry.model import Handler
from perdure.proto.input_values import TEMPLATE_INPUT_BYTES_MAX, parse_json

_TYPE = "content-type"
_FORM = "application/x-www-form-urlencoded"
_JSON = "application/json"
_PAYLOAD = "payload"


def read_event(fields: dict[str, str], body: bytes) -> tuple[dict[str, str], bytes]:
    """Returns the event's headers and body, unwrapping form-encoded JSON.

    Some senders put the JSON in a single form field named ``payload``. GitHub does this unless it
    is configured to use ``application/json``.
    """
    if not matches(fields.get(_TYPE, ""), _FORM):
        return fields, body
    try:
        ((name, text),) = parse_qsl(body.decode(), strict_parsing=True, errors="strict")
    except ValueError:
        return fields, body
    event = text.encode()
    if name != _PAYLOAD or not _has_json(event):
        return fields, body
    return {**fields, _TYPE: _JSON}, event


def convert_form(
    webhook: Webhook, handler: Handler | None, fields: dict[str, str], body: bytes
) -> tuple[dict[str, str], bytes, bytes]:
    """Returns the headers and the body for the handler, and the body that supplies the key.

    A form becomes a JSON object for a handler that takes JSON. Any other handler receives the form
    unchanged, although its fields can still supply the key.

    Raises:
        BadRequest: The form isn't UTF-8.
    """
    if handler is None or not matches(fields.get(_TYPE, ""), _FORM):
        return fields, body, body
    takes_json = is_json(handler.input.content_type or "")
    if not (takes_json or "{input:" in webhook.key):
        return fields, body, body
    event = form_to_json(body, handler.input.json_schema if takes_json else None)
    if event is None:
        return fields, body, body
    return ({**fields, _TYPE: _JSON}, event, event) if takes_json else (fields, body, event)


def check_readable(
    webhook: Webhook,
    handler: Handler | None,
    fields: dict[str, str],
    body: bytes,
    keyed_body: bytes,
) -> None:
    """Checks that a webhook can process an incoming event.

    If the webhook takes a key from the body, ``keyed_body`` must be JSON. ``body`` must suit the
    handler's content type. ``handler`` is None if the event completes an awakeable.

    Raises:
        BadRequest: The event is too large or in the wrong format.
    """
    if "{input:" in webhook.key + webhook.to:
        if len(keyed_body) > TEMPLATE_INPUT_BYTES_MAX:
            raise BadRequest(
                f"the body exceeds {TEMPLATE_INPUT_BYTES_MAX} bytes, so no key can be read from "
                "it: take the key from a header"
            )
        if not _has_json(keyed_body):
            raise BadRequest(f"the key is read from JSON, but {_why_no_json(fields, body)}")
    rules = handler.input if handler is not None else None
    if handler is None or rules is None or rules.content_type is None:
        return
    takes = f"handler {handler.name!r} accepts {rules.content_type}"
    content_type = fields.get(_TYPE, "")
    if is_json(rules.content_type):
        if not (_has_json(body) if body else not rules.required):
            raise BadRequest(f"{takes}, but {_why_no_json(fields, body)}")
    elif content_type and not matches(content_type, rules.content_type):
        advice = "configure the sender to use a different content type"
        raise BadRequest(f"{takes}, but the body is of type {content_type!r}: {advice}")


def _why_no_json(fields: dict[str, str], body: bytes) -> str:
    """Explains why a body isn't valid JSON, and how to fix the sender's configuration."""
    content_type, encoding = fields.get(_TYPE, ""), fields.get("content-encoding", "identity")
    if not body:
        return "the body is empty"
    if encoding.strip().lower() != "identity":
        return f"the body is compressed ({encoding}): disable compression in the sender"
    if not content_type or not is_json(content_type):
        shown = f"of type {content_type!r}" if content_type else "without a type"
        return f"the body ({shown}) is not JSON: configure the sender to use application/json"
    try:
        body.decode()
    except UnicodeDecodeError:
        return "the body isn't UTF-8, which JSON requires: configure the sender to use UTF-8"
    return "the body can't be parsed"


def _has_json(body: bytes) -> bool:
    """Returns whether a body is valid JSON.

    A body is assumed to be valid if it is too large or too deeply nested to parse.
    """
    if len(body) > TEMPLATE_INPUT_BYTES_MAX:
        return True
    try:
        parse_json(body)
    except ValueError:
        return False
    except RecursionError:
        pass  # Too deeply nested for this parser, but possibly valid.
    return True

"""Events of webhooks: unpacked from forms, and refused if their handler can't read them."""

import gzip
import re
from urllib.parse import urlencode

import pytest

from perdure.core.errors import BadRequest
from perdure.engine.tables.invocations import HandlerKind
from perdure.engine.tables.ruleset import Webhook
from perdure.node.ingress.webhook_events import check_readable, convert_form, read_event
from perdure.node.registry.model import Handler, InputRules, OutputRules

JSON, FORM = "application/json", "application/x-www-form-urlencoded"


def form(body: bytes, name: str = "payload") -> bytes:
    return urlencode({name: body}).encode()


WANTS = {
    "json": InputRules(content_type=JSON),
    "text": InputRules(content_type="text/*"),
    "any": InputRules(is_open=True),
}


def take(wanted: InputRules) -> Handler:
    return Handler(name="take", kind=HandlerKind.SERVICE, input=wanted, output=OutputRules())


@pytest.mark.parametrize(
    ("wants", "key", "type", "body", "reason"),
    [
        ("json", "", JSON, b"{", "accepts application/json"),
        ("json", "", FORM, b"no form", "configure the sender"),
        ("json", "", FORM, b'{"a=b', "configure the sender"),
        ("json", "", FORM, form(b"no json"), None),
        ("json", "", "", b"\xff", "without a type"),
        ("text", "", JSON, b"{}", "accepts text/*"),
        ("any", "{input:/id}", "text/plain", b"id=7", "the key is read from JSON"),
        ("any", "{input:/id}", JSON, b" " * (1 << 20) + b"1", "from a header"),
        ("json", "{input:/id}", "text/plain", b'{"id": 7}', None),
        ("json", "", JSON, b"1e400", None),
        ("json", "", "", b"", None),
        ("text", "", "", b"x", None),
        ("any", "{header:id}", "text/plain", b"id=7", None),
    ],
)
def test_event_that_its_handler_cant_read_is_refused(
    wants: str, key: str, type: str, body: bytes, reason: str | None
) -> None:
    handler = take(WANTS[wants])
    webhook = Webhook(scheme="github", to="service://S/take", key=key)
    event = convert_form(webhook, handler, *read_event({"content-type": type}, body))
    if reason is None:
        check_readable(webhook, handler, *event)
        return
    with pytest.raises(BadRequest, match=re.escape(reason)):
        check_readable(webhook, handler, *event)


@pytest.mark.parametrize(
    ("encoding", "body", "reason"),
    [
        ("identity", b"", "is empty"),
        ("GZIP", gzip.compress(b"{}", mtime=0), "compressed (GZIP)"),
        ("Identity", '{"city": "Köln"}'.encode("latin-1"), "isn't UTF-8"),
        ("identity", b"{", "can't be parsed"),
    ],
)
def test_reason_is_that_of_the_body_if_its_type_is_right(
    encoding: str, body: bytes, reason: str
) -> None:
    webhook = Webhook(scheme="github", to="service://S/take", key="")
    fields = {"content-type": f"{JSON}; charset=utf-8", "content-encoding": encoding}
    handler = take(InputRules(content_type=JSON, required=True))
    with pytest.raises(BadRequest, match=re.escape(reason)) as refused:
        check_readable(webhook, handler, fields, body, body)
    assert "use application/json" not in str(refused.value)

"""Request bodies that name an invocation."""

import json

import pytest

from perdure.core.errors import BadRequest
from perdure.core.hashing import idempotent_invocation_id, workflow_invocation_id
from perdure.core.ids import InvocationId, format_invocation_id, make_invocation_id
from perdure.node.ingress.invocation_targets import parse_target
from perdure.node.ingress.routes import KeyedCall

ID = make_invocation_id(7, 9)
CALL = {"target": "idempotentInvocation", "service": "S", "handler": "h", "idempotencyKey": "i"}
FLOW = {"target": "workflow", "workflowName": "W", "workflowKey": "k"}


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ({"target": "invocation", "invocationId": format_invocation_id(ID)}, ID),
        ({**FLOW, "unknown": [1]}, workflow_invocation_id("W", "k")),
        ({**FLOW, "scope": None}, workflow_invocation_id("W", "k")),
        ({**FLOW, "scope": ""}, workflow_invocation_id("W", "k")),
        (CALL, KeyedCall(idempotent_invocation_id("S", None, "h", "i"), "S", "h")),
        ({**CALL, "key": None}, KeyedCall(idempotent_invocation_id("S", None, "h", "i"), "S", "h")),
        ({**CALL, "key": ""}, KeyedCall(idempotent_invocation_id("S", "", "h", "i"), "S", "h")),
        ({**CALL, "key": "k"}, KeyedCall(idempotent_invocation_id("S", "k", "h", "i"), "S", "h")),
        ({**FLOW, "scope": "s"}, workflow_invocation_id("W", "k", "s")),
        (
            {**CALL, "scope": "s"},
            KeyedCall(idempotent_invocation_id("S", None, "h", "i", "s"), "S", "h"),
        ),
    ],
)
def test_valid_targets(document: dict[str, object], expected: InvocationId) -> None:
    body = json.dumps(document).encode()
    assert parse_target(body) == parse_target(b"\xef\xbb\xbf" + body) == expected


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b'{"target": "invocation", "x": ' + b"[" * 100_000,
        b"[]",
        b"{}",
        b'"\xff"',
        b'{"target":"nothing"}',
        b'{"target":"invocation"}',
        b'{"target":"invocation","invocationId":"inv_1x"}',
        b'{"target":"workflow","workflowName":"W"}',
        json.dumps({**FLOW, "scope": "s s"}).encode(),
        json.dumps({**CALL, "scope": "s" * 37}).encode(),
    ],
)
def test_invalid_targets(body: bytes) -> None:
    with pytest.raises(BadRequest):
        parse_target(body)

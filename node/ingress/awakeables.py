"""Builds the ``Signal`` commands with which clients send signals and complete awakeables."""

from codecs import BOM_UTF8
from hashlib import sha256

import msgspec

from perdure.core.errors import BadRequest
from perdure.core.ids import InvocationId
from perdure.engine.commands.commands import Signal
from perdure.engine.invocations.notifications import encode_failure
from perdure.engine.tables.invocations import Failure
from perdure.node.ingress.content_types import is_json
from perdure.proto import service_pb2 as pb
from perdure.proto.raw_json import read_raw_value

_KEY_DIGEST_BYTES = 16
_REJECTED_CODE = 500
_NO_JSON = (
    "the body is declared as JSON, but isn't valid JSON: {}. Strings must be enclosed in double "
    "quotes, and true, false and null must be lowercase. If the handler expects another format, "
    "send the matching content type"
)


def read_value(body: bytes, content_type: str) -> bytes:
    """Validates and returns the value that a client sent for an awakeable.

    An awakeable can be resolved only once. A malformed value could never be corrected, and would
    make the handler fail on every retry. Only JSON syntax is checked, because the server doesn't
    know what format the handler expects.

    Raises:
        BadRequest: The content type is JSON, but the body isn't valid JSON.
    """
    if not body or not is_json(content_type):
        return body
    value = body.removeprefix(BOM_UTF8)
    try:
        read_raw_value(value)
    except msgspec.DecodeError as error:
        raise BadRequest(_NO_JSON.format(error)) from error
    except RecursionError:
        pass  # Too deeply nested for this parser, but possibly valid.
    return value


def make_signal(
    invocation: InvocationId, signal: int | str, is_resolve: bool, body: bytes
) -> Signal:
    """Returns the command that completes an awakeable or a named signal.

    When resolving, ``body`` is the value. When rejecting, it is the terminal error's message.
    """
    index = signal if isinstance(signal, int) else None
    name = signal if isinstance(signal, str) else None
    message = pb.NotificationMessage(signal_idx=index, signal_name=name)
    if is_resolve:
        message.value.content = body
    else:
        reason = Failure(_REJECTED_CODE, body.decode(errors="replace"))
        message.failure.CopyFrom(encode_failure(reason))
    return Signal(invocation, index, "", message.SerializeToString(), not is_resolve)


def signal_key_digest(name: str, idempotency_key: str) -> bytes:
    """Returns the digest that identifies a signal's duplicates, whether sent singly or in bulk."""
    return sha256(msgspec.msgpack.encode((name, idempotency_key))).digest()[:_KEY_DIGEST_BYTES]

"""Completes awakeables from outside: the Signal command for resolve and reject."""

from codecs import BOM_UTF8

import msgspec

from perdure.core.errors import BadRequest
from perdure.core.ids import InvocationId
from perdure.engine.commands.commands import Signal
from perdure.engine.invocations.notifications import encode_failure
from perdure.engine.tables.invocations import Failure
from perdure.node.ingress.content_types import is_json
from perdure.proto import service_pb2 as pb

_REJECTED_CODE = 500
_NO_JSON = (
    "the body is declared as JSON, but isn't valid JSON: {}. Strings must be enclosed in double "
    "quotes. If the handler expects another format, send the matching content type"
)


def read_value(body: bytes, content_type: str) -> bytes:
    """Returns the value with which a request resolves an awakeable.

    Only the waiting handler knows the format. But it can't refuse a value: it fails on each retry,
    and the first value counts. So a body that isn't what its content type says is refused here.

    Raises:
        BadRequest: the body is declared as JSON, and isn't.
    """
    if not body or not is_json(content_type):
        return body
    value = body.removeprefix(BOM_UTF8)
    try:
        msgspec.json.decode(value, type=msgspec.Raw)
    except msgspec.DecodeError as error:
        raise BadRequest(_NO_JSON.format(error)) from error
    except RecursionError:
        pass  # more nesting than this parser reads
    return value


def make_signal(
    invocation: InvocationId, signal: int | str, is_resolve: bool, body: bytes
) -> Signal:
    """Returns the command that completes an awakeable, or a signal with a name.

    It is resolved with the body's bytes, or rejected with the body's text as a terminal error.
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

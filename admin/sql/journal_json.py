"""JSON serialization of journal entries, in the formats that existing clients expect.

``entry_json`` includes payloads as lists of byte values. ``entry_lite_json`` omits them and reduces
each result to its kind, such as ``Success``.
"""

from collections.abc import Callable, Iterable
from typing import Any, cast

from google.protobuf.message import Message

from perdure.admin.sql.value_formatting import Document, command_type, to_json
from perdure.core.ids import format_invocation_id
from perdure.engine.tables.invocations import HandlerKind
from perdure.engine.tables.journal import CallInfo, Entry
from perdure.engine.tables.workflow_uses import handler_kind
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.frames import is_command
from perdure.proto.journal_commands import COMMANDS, decode_entry

_NO_SPAN: Document = {
    "span_context": {
        "trace_id": [0] * 16,
        "span_id": [0] * 8,
        "trace_flags": 0,
        "is_remote": False,
        "trace_state": "",
    },
    "cause": None,
}
_HANDLER_TYPES = {HandlerKind.EXCLUSIVE: "Exclusive", HandlerKind.WORKFLOW_RUN: "Workflow"}
_NAMED_IN_LITE = frozenset((T.RUN_COMMAND, T.SLEEP_COMMAND, T.CALL_COMMAND, T.ONE_WAY_CALL_COMMAND))
_VOID = "Void"


def entry_type(entry: Entry) -> str:
    """Returns a label such as ``Command: Run`` or ``Notification: Sleep``."""
    kind = "Command" if is_command(entry.type) else "Notification"
    return f"{kind}: {command_type(entry.type)}"


def entry_name(entry: Entry) -> str | None:
    """Returns the name of a journal entry, or an empty string if it is unnamed.

    Only commands can have names, so the result is None if the entry is a notification.
    """
    if not is_command(entry.type):
        return None
    message = _decode(entry)
    return "" if message is None else _name(entry, message)


def entry_json(entry: Entry) -> str | None:
    """Returns the complete entry as JSON, or None if it can't be decoded."""
    message = _decode(entry)
    if message is None:
        return None
    kind = command_type(entry.type)
    if isinstance(message, pb.NotificationMessage):
        return to_json({"Notification": _notification(entry.type, kind, message)})
    fields = _fields(entry, message, COMMANDS[entry.type].columns.items())
    fields["name"] = _name(entry, message)
    return to_json({"Command": {kind: fields}})


def entry_lite_json(entry: Entry) -> str | None:
    """Returns the entry as JSON without payloads, or None if it can't be decoded."""
    message = _decode(entry)
    if message is None:
        return None
    kind = command_type(entry.type)
    if isinstance(message, pb.NotificationMessage):
        is_signal = entry.type == T.SIGNAL_NOTIFICATION
        return to_json(
            {
                "Notification": {
                    "ty": "Signal" if is_signal else {"Completion": kind},
                    "id": _notification_id(message),
                    "result": _LITE_RESULTS.get(message.WhichOneof("result") or "", _VOID),
                }
            }
        )
    fields = _lite_fields(entry, message)
    if entry.type in _NAMED_IN_LITE and (name := _name(entry, message)):
        fields["name"] = name
    return to_json({"Command": {kind: fields}})


def _decode(entry: Entry) -> Any:
    return decode_entry(entry.type, entry.payload)


def _name(entry: Entry, message: Message) -> str:
    name: str = getattr(message, COMMANDS[entry.type].name_field)
    return name


# --- Parts ----------------------------------------------------------------------------------------


def _octets(content: bytes) -> list[int]:
    return list(content)


def _failure(failure: pb.Failure) -> Document:
    document: Document = {"code": failure.code, "message": failure.message}
    if failure.metadata:
        document["metadata"] = {pair.key: pair.value for pair in failure.metadata}
    return {"Failure": document}


def _outcome(message: Any, oneof: str) -> str | Document:
    which = message.WhichOneof(oneof)
    match getattr(message, which) if which is not None else None:
        case pb.Failure() as failure:
            return _failure(failure)
        case pb.Value() as value:
            return {"Success": _octets(value.content)}
        case _:
            return _VOID


def _headers(message: Any) -> list[Document]:
    return [{"name": header.key, "value": header.value} for header in message.headers]


def _retention(ms: int) -> Document:
    return {"secs": ms // 1000, "nanos": ms % 1000 * 1_000_000}


def _target(message: Any, call: CallInfo | None) -> Document:
    handler = {"handler": message.handler_name, "scope": message.scope or None}
    if call is None or call.key is None:
        return {"Service": {"name": message.service_name, **handler}}
    kind = HandlerKind(handler_kind(call.kind))
    is_workflow = kind in (HandlerKind.WORKFLOW_RUN, HandlerKind.WORKFLOW_SHARED)
    document = {"name": message.service_name, "key": call.key, **handler}
    document["handler_ty"] = _HANDLER_TYPES.get(kind, "Shared")
    return {"Workflow" if is_workflow else "VirtualObject": document}


def _request(message: Any, call: CallInfo | None) -> Document:
    child = call.own_child if call is not None else None
    return {
        "invocation_id": format_invocation_id(child) if child is not None else "",
        "invocation_target": _target(message, call),
        "span_context": _NO_SPAN,
        "parameter": _octets(message.parameter),
        "headers": _headers(message),
        "idempotency_key": message.idempotency_key or None,
        "completion_retention_duration": _retention(call.completion_retention_ms if call else 0),
        "journal_retention_duration": _retention(call.journal_retention_ms if call else 0),
        **({"limit_key": message.limit_key} if message.limit_key else {}),
    }


def _signal_id(message: Any, index: str, name: str) -> Document:
    if message.WhichOneof("id" if index == "signal_idx" else "signal_id") == name:
        return {"Name": getattr(message, name)}
    return {"Index": getattr(message, index)}


def _attach_target(message: Any) -> Document:
    match message.WhichOneof("target"):
        case "idempotent_request_target":
            target = message.idempotent_request_target
            return {
                "IdempotentRequest": {
                    "service_name": target.service_name,
                    "service_key": target.service_key or None,
                    "service_handler": target.handler_name,
                    "idempotency_key": target.idempotency_key,
                }
            }
        case "workflow_target":
            workflow = message.workflow_target
            return {
                "Workflow": {"service_name": workflow.workflow_name, "key": workflow.workflow_key}
            }
        case _:
            return {"InvocationId": message.invocation_id}


def _text(content: bytes) -> str:
    return content.decode(errors="replace")


# --- Commands -----------------------------------------------------------------------------------


def _fields(entry: Entry, message: Any, columns: Iterable[tuple[str, str]]) -> Document:
    return {name: _value(entry, message, source) for name, source in columns}


def _value(entry: Entry, message: Any, source: str) -> object:
    """Extracts one value from a journal entry's protobuf message, and converts it to JSON types.

    ``source`` names a field of the message, a oneof, or a computed value in ``_SPECIAL``.
    """
    special = _SPECIAL.get(source)
    if special is not None:
        return special(message, entry.call)
    if source in message.DESCRIPTOR.oneofs_by_name:
        return _outcome(message, source)
    field = getattr(message, source)
    match field:
        case bytes():
            return _text(field)
        case pb.Value():
            return _octets(field.content)
        case pb.StateKeys():
            return [_text(key) for key in field.keys]
        case _:
            return field


_SPECIAL: dict[str, Callable[[Any, CallInfo | None], object]] = {
    "headers": lambda message, call: _headers(message),
    "request": lambda message, call: _request(message, call),
    "signal_id": lambda message, call: _signal_id(message, "idx", "name"),
    "target": lambda message, call: _attach_target(message),
}


def _lite_fields(entry: Entry, message: Any) -> Document:
    columns = COMMANDS[entry.type].columns
    if "request" in columns:
        request = _request(message, entry.call)
        chosen = {name: request[name] for name in ("invocation_id", "invocation_target")}
        rest = ((name, source) for name, source in columns.items() if name != "request")
        return {**chosen, **_fields(entry, message, rest)}
    fields = _fields(entry, message, columns.items())
    for name in ("payload", "headers", "value", "state_keys"):
        fields.pop(name, None)
    if isinstance(outcome := fields.get("result"), dict):
        fields["result"] = next(iter(cast(Document, outcome)))
    return fields


# --- Notifications --------------------------------------------------------------------------------

_LITE_RESULTS = {
    "value": "Success",
    "failure": "Failure",
    "invocation_id": "InvocationId",
    "state_keys": "StateKeys",
}


def _notification_id(message: pb.NotificationMessage) -> Document:
    match message.WhichOneof("id"):
        case "signal_idx":
            return {"SignalIndex": message.signal_idx}
        case "signal_name":
            return {"SignalName": message.signal_name}
        case _:
            return {"CompletionId": message.completion_id}


def _notification(type_code: int, kind: str, message: pb.NotificationMessage) -> Document:
    if type_code == T.SIGNAL_NOTIFICATION:
        identity = _signal_id(message, "signal_idx", "signal_name")
        return {"Signal": {"id": identity, "result": _outcome(message, "result")}}
    fields: Document = {"completion_id": message.completion_id}
    match message.WhichOneof("result"):
        case "invocation_id":
            fields["invocation_id"] = message.invocation_id
        case "state_keys":
            fields["state_keys"] = [_text(key) for key in message.state_keys.keys]
        case _ if type_code != T.SLEEP_COMPLETION:
            fields["result"] = _outcome(message, "result")
        case _:
            pass
    return {"Completion": {kind: fields}}

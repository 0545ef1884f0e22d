"""Validates a handler's journal commands before they are recorded.

For a call, validation includes looking up the target handler. An invalid command fails the attempt.
That command and all later frames are discarded.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

from google.protobuf.message import DecodeError

from perdure.core.errors import AttemptError, CommandPrecondition, ScopeUnsupported, SelfCall
from perdure.core.ids import IdError, InvocationId
from perdure.engine.commands.effects import Append, Effect
from perdure.engine.invocations.journal_commands import attach_target
from perdure.engine.invocations.notifications import find_value
from perdure.engine.pools.scopes import ScopeError, parse_flow
from perdure.engine.tables.invocations import HandlerKind, Target
from perdure.engine.tables.journal import CallInfo
from perdure.node.registry.callee import Callee, Resolver
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.journal_commands import COMMANDS, JournalCommand, Sender, type_name

_WRITERS = (HandlerKind.EXCLUSIVE, HandlerKind.WORKFLOW_RUN)
_WORKFLOWS = (HandlerKind.WORKFLOW_RUN, HandlerKind.WORKFLOW_SHARED)
# State keys are bytes on the wire but text everywhere else, so they must be valid UTF-8.
_WITH_STATE_KEY = frozenset(
    {
        T.GET_LAZY_STATE_COMMAND,
        T.GET_EAGER_STATE_COMMAND,
        T.SET_STATE_COMMAND,
        T.CLEAR_STATE_COMMAND,
    }
)


_RUN, _CALL, _OUTPUT = int(T.RUN_COMMAND), int(T.CALL_COMMAND), int(T.OUTPUT_COMMAND)
_SHORT_RUN_BYTES = 64


def check_command(type_code: int, payload: bytes, kind: int, resolver: Resolver) -> CallInfo | None:
    """Checks that a command is well-formed, and that a handler of this ``kind`` may send it.

    For example, only workflows may use promises. Returns the resolved ``CallInfo`` if the command
    is a call, and None otherwise.

    Raises:
        AttemptError: The command is malformed or not allowed.
    """
    if type_code == _RUN and len(payload) <= _SHORT_RUN_BYTES:
        _check_short_run(payload)
        return None
    command = COMMANDS.get(type_code)
    if command is None or command.sender is Sender.NONE:
        raise AttemptError("services don't send this message")
    if command.sender is not Sender.ANY:
        _check_sender(command.sender, kind)
    if type_code == _OUTPUT and find_value(payload):
        return None  # Known to be valid, so skip the full decode.
    try:
        message: Any = command.message.FromString(payload)
        if type_code in _WITH_STATE_KEY:
            message.key.decode()
    except DecodeError as error:
        raise AttemptError("it can't be decoded") from error
    except UnicodeDecodeError as error:
        raise AttemptError("a state key is not UTF-8") from error
    if command.required is not None and message.WhichOneof(command.required) is None:
        raise AttemptError(f"the {type_name(type_code)} has no {command.required}")
    if command.id is not None:
        _check_id(command, message)
    check = _CHECKS.get(type_code)
    return None if check is None else check(message, resolver)


def find_self_call(id: InvocationId, target: Target, effects: list[Effect]) -> SelfCall | None:
    """Looks through ``effects`` for a call that could deadlock the invocation.

    Returns a warning, or None if there is no such call. An object runs one exclusive handler at a
    time, so an exclusive call to the same object can't start until the caller finishes. An
    invocation may also call itself by reusing its own idempotency key.

    These calls aren't rejected, because the handler might never await the result.
    """
    for effect in effects:
        if not isinstance(effect, Append) or effect.type_code != _CALL or effect.call is None:
            continue
        call = effect.call
        if call.child == id and call.kind != HandlerKind.WORKFLOW_RUN:  # a second run is refused
            return SelfCall(
                "the invocation calls itself with its own idempotency key, so awaiting the result "
                "would deadlock"
            )
        is_exclusive = call.kind == target.kind == HandlerKind.EXCLUSIVE
        if is_exclusive and call.key == target.key:
            message = pb.CallCommandMessage.FromString(effect.payload)
            if message.service_name == target.service:
                return SelfCall(
                    f"the object calls its own handler {message.handler_name}, which can't start "
                    "until this invocation ends, so awaiting the result would deadlock. Use a "
                    "shared handler or a function, or send the request without awaiting it"
                )
    return None


@lru_cache(maxsize=1024)
def _check_short_run(payload: bytes) -> None:
    """Checks that a short ``Run`` command can be decoded.

    The check is cached, because invocations of the same handler send identical commands.
    """
    try:
        COMMANDS[_RUN].message.FromString(payload)
    except DecodeError as error:
        raise AttemptError("it can't be decoded") from error


def _check_sender(sender: Sender, kind: int) -> None:
    if sender is Sender.WORKFLOW:
        if kind not in _WORKFLOWS:
            raise CommandPrecondition("unsupported entry type, only Workflow services support it")
        return
    if kind == HandlerKind.SERVICE:
        raise CommandPrecondition(
            "unsupported entry type, this service type doesn't have state access"
        )
    if sender is Sender.STATE_WRITER and kind not in _WRITERS:
        raise CommandPrecondition("unsupported entry type, this handler type cannot write state")


def _check_id(command: JournalCommand, message: Any) -> None:
    assert command.id is not None
    name, parse = command.id
    text = getattr(message, name)
    try:
        parse(text)
    except IdError as error:
        raise CommandPrecondition(f"invalid id {text}: {error}") from error


def _resolve(message: Any, resolver: Resolver) -> CallInfo:
    try:
        flow = parse_flow(message.scope, message.limit_key)
    except ScopeError as error:
        raise ScopeUnsupported(str(error)) from error
    idempotency_key = message.idempotency_key if message.HasField("idempotency_key") else None
    execute_at_ms = getattr(message, "invoke_time", 0)
    return resolver.resolve(
        Callee(
            message.service_name,
            message.handler_name,
            message.key,
            idempotency_key,
            flow,
            message.parameter,
            message.headers,
            is_delayed=execute_at_ms > 0,
            execute_at_ms=execute_at_ms,
            position=message.invocation_id_notification_idx,
            signals_digest=message.signals_digest,
        )
    )


def _check_target(message: Any, resolver: Resolver) -> None:
    target = message.WhichOneof("target")
    try:
        if target in ("workflow_target", "idempotent_request_target"):
            parse_flow(getattr(message, target).scope, "")
        attach_target(message)
    except ScopeError as error:
        raise ScopeUnsupported(str(error)) from error
    except IdError as error:
        raise CommandPrecondition(
            f"invalid invocation id {message.invocation_id}: {error}"
        ) from error


# Additional checks that can't be expressed in the ``COMMANDS`` table.
_CHECKS: dict[int, Callable[[Any, Resolver], CallInfo | None]] = {
    T.CALL_COMMAND: _resolve,
    T.ONE_WAY_CALL_COMMAND: _resolve,
    T.ATTACH_INVOCATION_COMMAND: _check_target,
    T.GET_INVOCATION_OUTPUT_COMMAND: _check_target,
}

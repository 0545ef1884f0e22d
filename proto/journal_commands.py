"""A table that describes each type of journal command.

The invoker uses it to validate commands, the engine to find their completion ids, and SQL and the
admin API to display them. The commands are applied by ``engine/invocations/journal_commands.py``.
"""

from collections.abc import Callable
from enum import Enum, auto

import msgspec
from google.protobuf.message import DecodeError, Message

from perdure.core.ids import parse_awakeable_id, parse_invocation_id
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.frames import is_command

# The message fields that can contain a completion id.
_COMPLETION_FIELDS = ("invocation_id_notification_idx", "result_completion_id")


class Sender(Enum):
    """Specifies which kinds of handler may issue a given type of journal command."""

    ANY = auto()
    STATE_READER = auto()
    """A handler of a virtual object or a workflow."""
    STATE_WRITER = auto()
    """An exclusive object handler, or a workflow's main handler."""
    WORKFLOW = auto()
    NONE = auto()
    """The server writes the command itself."""


class JournalCommand(msgspec.Struct, frozen=True):
    """Describes how to decode, validate and display one type of journal command."""

    message: type[Message]
    sender: Sender = Sender.ANY
    # Maps the keys of the command's JSON in SQL to the message's fields or oneofs.
    columns: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    # The name of a oneof that must be set.
    required: str | None = None
    # The name of a field that contains an id, and the function that parses it.
    id: tuple[str, Callable[[str], object]] | None = None
    # True if handlers usually wait for the result, possibly for a long time.
    is_awaited: bool = False

    @property
    def completion_fields(self) -> tuple[str, ...]:
        """The message fields that contain this command's completion ids."""
        known = self.message.DESCRIPTOR.fields_by_name
        return tuple(name for name in _COMPLETION_FIELDS if name in known)

    @property
    def name_field(self) -> str:
        """The message field that contains the command's user-defined name."""
        return "entry_name" if "entry_name" in self.message.DESCRIPTOR.fields_by_name else "name"


_COMPLETED = {"completion_id": "result_completion_id"}
_CALLED = {"request": "request", "invocation_id_completion_id": "invocation_id_notification_idx"}

COMMANDS: dict[int, JournalCommand] = {
    T.INPUT_COMMAND: JournalCommand(
        pb.InputCommandMessage, Sender.NONE, {"headers": "headers", "payload": "value"}
    ),
    T.OUTPUT_COMMAND: JournalCommand(
        pb.OutputCommandMessage, columns={"result": "result"}, required="result"
    ),
    T.GET_LAZY_STATE_COMMAND: JournalCommand(
        pb.GetLazyStateCommandMessage, Sender.STATE_READER, {"key": "key", **_COMPLETED}
    ),
    T.SET_STATE_COMMAND: JournalCommand(
        pb.SetStateCommandMessage, Sender.STATE_WRITER, {"key": "key", "value": "value"}
    ),
    T.CLEAR_STATE_COMMAND: JournalCommand(
        pb.ClearStateCommandMessage, Sender.STATE_WRITER, {"key": "key"}
    ),
    T.CLEAR_ALL_STATE_COMMAND: JournalCommand(pb.ClearAllStateCommandMessage, Sender.STATE_WRITER),
    T.GET_LAZY_STATE_KEYS_COMMAND: JournalCommand(
        pb.GetLazyStateKeysCommandMessage, Sender.STATE_READER, _COMPLETED
    ),
    T.GET_EAGER_STATE_COMMAND: JournalCommand(
        pb.GetEagerStateCommandMessage, Sender.STATE_READER, {"key": "key", "result": "result"}
    ),
    T.GET_EAGER_STATE_KEYS_COMMAND: JournalCommand(
        pb.GetEagerStateKeysCommandMessage, Sender.STATE_READER, {"state_keys": "value"}
    ),
    T.GET_PROMISE_COMMAND: JournalCommand(
        pb.GetPromiseCommandMessage,
        Sender.WORKFLOW,
        {"key": "key", **_COMPLETED},
        is_awaited=True,
    ),
    T.PEEK_PROMISE_COMMAND: JournalCommand(
        pb.PeekPromiseCommandMessage, Sender.WORKFLOW, {"key": "key", **_COMPLETED}
    ),
    T.COMPLETE_PROMISE_COMMAND: JournalCommand(
        pb.CompletePromiseCommandMessage,
        Sender.WORKFLOW,
        {"key": "key", "value": "completion", **_COMPLETED},
        required="completion",
    ),
    T.SLEEP_COMMAND: JournalCommand(
        pb.SleepCommandMessage,
        columns={"wake_up_time": "wake_up_time", **_COMPLETED},
        is_awaited=True,
    ),
    T.CALL_COMMAND: JournalCommand(
        pb.CallCommandMessage,
        columns={**_CALLED, "result_completion_id": "result_completion_id"},
        is_awaited=True,
    ),
    T.ONE_WAY_CALL_COMMAND: JournalCommand(
        pb.OneWayCallCommandMessage,
        columns={
            "request": "request",
            "invoke_time": "invoke_time",
            "invocation_id_completion_id": "invocation_id_notification_idx",
        },
    ),
    T.SEND_SIGNAL_COMMAND: JournalCommand(
        pb.SendSignalCommandMessage,
        columns={
            "target_invocation_id": "target_invocation_id",
            "signal_id": "signal_id",
            "result": "result",
        },
        required="signal_id",
        id=("target_invocation_id", parse_invocation_id),
    ),
    T.RUN_COMMAND: JournalCommand(pb.RunCommandMessage, columns=_COMPLETED),
    T.ATTACH_INVOCATION_COMMAND: JournalCommand(
        pb.AttachInvocationCommandMessage,
        columns={"target": "target", **_COMPLETED},
        is_awaited=True,
    ),
    T.GET_INVOCATION_OUTPUT_COMMAND: JournalCommand(
        pb.GetInvocationOutputCommandMessage, columns={"target": "target", **_COMPLETED}
    ),
    T.COMPLETE_AWAKEABLE_COMMAND: JournalCommand(
        pb.CompleteAwakeableCommandMessage,
        columns={"id": "awakeable_id", "result": "result"},
        required="result",
        id=("awakeable_id", parse_awakeable_id),
    ),
}


def decode_entry(type_code: int, payload: bytes) -> Message | None:
    """Decodes a journal entry. Returns None if its type is unknown or its payload is damaged."""
    command = COMMANDS.get(type_code)
    if command is None and is_command(type_code):
        return None
    kind = pb.NotificationMessage if command is None else command.message
    try:
        return kind.FromString(payload)
    except DecodeError:
        return None


def type_name(type_code: int) -> str:
    """Returns an entry type's display name, such as ``Run`` or ``SleepCompletion``."""
    try:
        words = T(type_code).name.split("_")
    except ValueError:
        return f"0x{type_code:04x}"
    if words[-1] in ("COMMAND", "NOTIFICATION"):
        words.pop()
    return "".join(word.capitalize() for word in words)

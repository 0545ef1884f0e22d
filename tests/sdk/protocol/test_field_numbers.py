"""The SDK's field numbers agree with the generated bindings."""

from perdure.proto import service_pb2 as pb
from perdure.sdk.protocol import field_numbers

_MESSAGES = {
    "ACK": pb.ProposeRunCompletionAckMessage,
    "AWAITING": pb.AwaitingOnMessage,
    "CALL": pb.CallCommandMessage,
    "ERROR": pb.ErrorMessage,
    "FAILURE": pb.Failure,
    "FUTURE": pb.Future,
    "GET_KEYS": pb.GetLazyStateKeysCommandMessage,
    "INPUT": pb.InputCommandMessage,
    "NOTIFICATION": pb.NotificationMessage,
    "OUTPUT": pb.OutputCommandMessage,
    "PAIR": pb.Header,
    "PROPOSAL": pb.ProposeRunCompletionMessage,
    "RUN": pb.RunCommandMessage,
    "SEND": pb.OneWayCallCommandMessage,
    "SET_STATE": pb.SetStateCommandMessage,
    "SIGNAL": pb.SendSignalCommandMessage,
    "SLEEP": pb.SleepCommandMessage,
    "START": pb.StartMessage,
    "STATE_KEYS": pb.StateKeys,
    "SUSPENSION": pb.SuspensionMessage,
    "VALUE": pb.Value,
}
# The numbers that several messages share, each with one example.
_SHARED = {
    "COMMAND_CALLEE_ID": (pb.CallCommandMessage, "invocation_id_notification_idx"),
    "COMMAND_FAILURE": (pb.OutputCommandMessage, "failure"),
    "COMMAND_NAME": (pb.RunCommandMessage, "name"),
    "COMMAND_RESULT_ID": (pb.RunCommandMessage, "result_completion_id"),
    "COMMAND_SUBJECT": (pb.SetStateCommandMessage, "key"),
    "COMMAND_VALUE": (pb.OutputCommandMessage, "value"),
    "COMMAND_VOID": (pb.GetEagerStateCommandMessage, "void"),
    "COMPLETION_FAILURE": (pb.CompletePromiseCommandMessage, "completion_failure"),
    "COMPLETION_VALUE": (pb.CompletePromiseCommandMessage, "completion_value"),
    "SEEN_NOTIFICATIONS": (pb.ErrorMessage, "seen_notifications"),
}


def find_field(name: str):
    if name in _SHARED:
        return _SHARED[name]
    (prefix,) = (each for each in _MESSAGES if name.startswith(f"{each}_"))
    return _MESSAGES[prefix], name.removeprefix(f"{prefix}_").lower()


def test_each_number_is_the_one_in_the_protocol() -> None:
    numbers = {name: value for name, value in vars(field_numbers).items() if name.isupper()}
    for name, number in numbers.items():
        if name.startswith("SDK_"):
            assert number not in pb.RunCommandMessage.DESCRIPTOR.fields_by_number, name
        else:
            message, field = find_field(name)
            assert message.DESCRIPTOR.fields_by_name[field].number == number, name

"""Runs one attempt on a given journal, so that a test can choose which entries survive."""

from perdure.core.clock import SystemClock
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import FrameReader, encode_frame, is_command
from perdure.proto.frames import MessageType as T
from perdure.sdk.protocol import wire
from perdure.sdk.serving.attempts import create_attempt

INPUT = (T.INPUT_COMMAND, wire.value(14, b"null"))
TICK = (T.SIGNAL_NOTIFICATION, wire.text(3, "tick") + wire.value(5, b"1"))


class Frames(list):
    def write(self, data):
        self.extend(FrameReader(1 << 20).feed(data))

    def close(self):
        """The frames remain available."""


def attempt(main, journal, **fields):
    start = pb.StartMessage(known_entries=len(journal), **fields).SerializeToString()
    sent = Frames()
    running = create_attempt(main, 7, sent, SystemClock())
    running.feed(b"".join(encode_frame(*entry) for entry in [(T.START, start), *journal]))
    running.drain()
    return sent, running.history


def as_entries(frames):
    for frame in frames:
        if is_command(frame.type):
            yield frame.type, frame.payload
        elif frame.type == T.PROPOSE_RUN_COMPLETION:
            fields = dict(wire.fields(frame.payload))
            yield T.RUN_COMPLETION, wire.number(1, fields[1]) + wire.value(5, fields[14])

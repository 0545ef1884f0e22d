"""A whole dialogue of the service protocol as text, for each version of it.

``python -m tests.sdk.dialogues`` writes the files that ``test_dialogues.py`` compares.
"""

import asyncio
from pathlib import Path
from typing import Any

from google.protobuf import text_format
from google.protobuf.message import Message

from perdure import Object, awakeable, handler, now, signal, state
from perdure.core.clock import SystemClock
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import REQUESTED_ACK, FrameReader, MessageType, encode_frame
from perdure.sdk.serving.attempts import create_attempt

FOLDER = Path(__file__).parent / "dialogues"
VERSIONS = (5, 6, 7)


class Basket(Object, elsewhere=True):
    count = state(0)

    @handler
    async def add(self, name: str) -> str:
        self.count += 1
        started = now()
        first, second = await asyncio.gather(Basket("b").add("one"), Basket("c").add("two"))
        Basket("d").add.using(delay=5).send(first)
        try:
            async with asyncio.timeout(60):
                await signal("paid", int)
        except TimeoutError:
            hook = awakeable(str)
            return f"{await hook} {second} {started.year}"
        return "paid"


def _said(kind: MessageType, **fields: Any) -> tuple[MessageType, Message]:
    return kind, pb.NotificationMessage(**fields)


_START = pb.StartMessage(
    id=b"a" * 24,
    debug_id="inv_1",
    known_entries=1,
    key="a",
    random_seed=7,
    state_map=[pb.StartMessage.StateEntry(key=b"count", value=b"3")],
)
# What the server sends before it ends its side.
_SCRIPT: list[tuple[MessageType, Message]] = [
    (MessageType.START, _START),
    (MessageType.INPUT_COMMAND, pb.InputCommandMessage(value=pb.Value(content=b'"tea"'))),
    _said(MessageType.CALL_INVOCATION_ID_COMPLETION, completion_id=2, invocation_id="inv_2"),
    _said(MessageType.CALL_INVOCATION_ID_COMPLETION, completion_id=4, invocation_id="inv_3"),
    _said(MessageType.CALL_COMPLETION, completion_id=5, value=pb.Value(content=b'"second"')),
    _said(MessageType.CALL_COMPLETION, completion_id=3, value=pb.Value(content=b'"first"')),
    _said(MessageType.CALL_INVOCATION_ID_COMPLETION, completion_id=6, invocation_id="inv_4"),
    _said(MessageType.SLEEP_COMPLETION, completion_id=7, void=pb.Void()),
]


class _Clock(SystemClock):
    def now_ms(self) -> int:
        return 1_700_000_000_000


class _Log:
    """Collects what the service sends."""

    def __init__(self) -> None:
        self.lines = list[str]()
        self._reader = FrameReader(1 << 20)

    def write(self, data: bytes) -> None:
        for frame in self._reader.feed(data):
            name = MessageType(frame.type).name
            message: Any = getattr(pb, _type_name(name)).FromString(frame.payload)
            flag = " (wants an ack)" if frame.flags & REQUESTED_ACK else ""
            self.lines.append(f"service: {name}{flag} {_show(message)}".rstrip())

    def close(self) -> None:
        self.lines.append("service closes")


def _type_name(name: str) -> str:
    return "".join(part.capitalize() for part in name.split("_")) + "Message"


def _show(message: Message) -> str:
    return text_format.MessageToString(message, as_one_line=True)


def run(version: int, piece: int = 1 << 20) -> str:
    """Returns the dialogue as text. The server's bytes arrive in pieces of this size."""
    log = _Log()
    called = Basket.handlers["add"]
    attempt = create_attempt(called.run, version, log, _Clock())
    for kind, message in _SCRIPT:
        log.lines.append(f"server: {kind.name} {_show(message)}")
        data = encode_frame(kind, message.SerializeToString())
        for at in range(0, len(data), piece):
            attempt.feed(data[at : at + piece])
    log.lines.append("server ends its side")
    attempt.end_input()
    return "\n".join(log.lines) + "\n"


if __name__ == "__main__":
    FOLDER.mkdir(exist_ok=True)
    for each in VERSIONS:
        (FOLDER / f"protocol_{each}.txt").write_text(run(each))

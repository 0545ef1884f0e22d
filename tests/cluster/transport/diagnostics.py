"""Messages with which tests try the transport. No node serves them."""

from perdure.cluster.protocol.message_codec import Message, Request


class Text(Message, frozen=True, tag=0x7F11):
    """A short message without a response."""

    text: str


class Blob(Message, frozen=True, tag=0x7F12):
    """A message of any size."""

    data: bytes


class Echo(Request[Text], frozen=True, tag=0x7F13):
    """A request for a response with the same text."""

    text: str


class Count(Request[Blob], frozen=True, tag=0x7F14):
    """Requests a stream of ``blobs`` messages of ``size`` bytes."""

    blobs: int
    size: int

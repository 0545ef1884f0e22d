"""The messages that carry stream requests and responses between nodes."""

from perdure.cluster.protocol.message_codec import Message, Request


class StreamAnswered(Message, frozen=True, tag=0x0430):
    """The response to ``AskStream``, containing an encoded ``StreamResponse``."""

    answer: bytes


class AskStream(Request[StreamAnswered], frozen=True, tag=0x0431):
    """An RPC request that carries an encoded stream request to the partition's leader."""

    partition: int
    request: bytes

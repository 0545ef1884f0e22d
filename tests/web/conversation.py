"""An application that streams its response while the request is still arriving."""

from perdure.web.exchange import Exchange

TRAILERS = [(b"status", b"0"), (b"reason", b"all is said")]


class Conversation:
    """Answers each piece of a request at once, and ends when the request does."""

    def __init__(self, is_consuming: bool = True) -> None:
        self.is_consuming = is_consuming
        self.exchange: Exchange | None = None
        self.received = 0

    def on_head(self, exchange: Exchange) -> None:
        self.exchange = exchange
        exchange.begin(200, [])
        exchange.stream_body(self.on_data, lambda: exchange.end(TRAILERS))

    def on_data(self, data: bytes) -> None:
        assert self.exchange is not None
        self.received += len(data)
        if self.is_consuming:
            self.exchange.consumed(len(data))
            self.exchange.write(data)

"""A payload codec that makes it easy to tell whether a value was encoded."""


class Inverting:
    """Changes every byte, as an encryption does."""

    def encode(self, content: bytes) -> bytes:
        return bytes(255 - byte for byte in content)

    decode = encode

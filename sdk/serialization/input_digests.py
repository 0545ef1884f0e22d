"""Compares the inputs of calls by their arguments, however their senders have formatted them."""

from contextlib import suppress
from hashlib import blake2b

from perdure.sdk.serialization.signature import Signature


def digest_input(signature: Signature, content: bytes) -> bytes:
    """Returns a digest of an input. One that was meant for an earlier signature counts as it is."""
    with suppress(Exception):  # decoding runs the program's validators
        content = signature.encode((), signature.decode(content))
    return blake2b(content, digest_size=16).digest()

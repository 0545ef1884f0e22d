"""Applies the program's payload codec to values, errors and stream messages."""

import asyncio
import json
import re
from base64 import b64decode
from collections.abc import Callable
from functools import partial
from typing import NoReturn

from perdure.core.labels import DEADLINE_MESSAGE
from perdure.core.limits import KIB
from perdure.sdk import strict_mode
from perdure.sdk.errors import Failure, TerminalError, UndecodablePayload
from perdure.sdk.runtime.causes import name_error
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.serialization.error_codec import from_failure, recorded_class, to_failure
from perdure.sdk.serialization.json_text import join_items, split_items
from perdure.sdk.serialization.payloads import TOKEN, PayloadCodec, has_full_coverage, make_token

# Error text is truncated before it is encoded, because truncated ciphertext is useless. These sizes
# leave room for base64 and codec overhead within the size limits for events and errors.
ENCODED_EVENT_TEXT_BYTES_MAX = 5 * KIB
ENCODED_ERROR_TEXT_BYTES_MAX = 512 * KIB


_METADATA = "perdure-encoded"  # holds all the metadata of a failure
_HEAD_CHARACTERS = ENCODED_EVENT_TEXT_BYTES_MAX // 4
_ITEM = re.compile(rb'"\[encoded item: ([A-Za-z0-9+/=]*)\]"')
_CONFLICT = 409
_ENDINGS = ("canceled", "cancelled", "killed", DEADLINE_MESSAGE)
"""Messages that stay unencoded, because the server recognizes them even in propagated errors."""


class Payloads:
    """Applies a payload codec. This base class has no codec, and leaves payloads unchanged.

    Where the server requires text or JSON, encoded bytes are wrapped in a *token* of the form
    ``[encoded <label>: <base64>]``. Error text and stream messages are encoded only if
    ``covers_text`` is true, which reflects the codec's ``full_coverage`` attribute. Tokens are
    decoded either way, so that readers can be upgraded before writers.
    """

    codec: PayloadCodec | None = None
    covers_text = False

    def encode(self, content: bytes) -> bytes:
        return content

    def decode(self, content: bytes) -> bytes:
        return content

    def encode_fingerprint(self, content: bytes) -> bytes:
        """Applies the payload codec to the hash of a step's arguments.

        A codec error fails the invocation's current attempt with a retryable error.
        """
        try:
            return self.encode(content)
        except Exception as error:  # bulkhead: the codec is the program's code
            refuse(error)

    def decode_arguments(self, content: bytes) -> bytes | None:
        """Decodes recorded arguments, so that a replay can check them for changes.

        ``content`` is a call's input, the hash of a step's arguments or a result. Returns None if
        decoding fails, because a failed comparison must not pause the invocation.
        """
        if self.codec is None:
            return content
        decode = partial(_call_unwatched, self.codec.decode)
        try:
            if b'"[encoded item: ' in content:  # the items of a batch
                return _ITEM.sub(lambda token: decode(b64decode(token[1])), content)
            return decode(content)
        except Exception:  # bulkhead: the codec is the program's code
            return None

    def encode_error(self, error: TerminalError) -> Failure:
        """Converts an error to a ``Failure`` for the server to store.

        If the codec covers error text, only the error's code and class name remain readable. The
        standard messages for cancellations, kills and deadlines are never encoded.
        """
        failure = to_failure(error)
        if not self.covers_text:
            return failure
        label = recorded_class(error).__name__
        # Hook events truncate long messages, so the start gets a separate token that stays intact.
        parts = failure.message[:_HEAD_CHARACTERS], failure.message[_HEAD_CHARACTERS:]
        message = "".join(
            self.encode_text(part, label, ENCODED_ERROR_TEXT_BYTES_MAX) for part in parts if part
        )
        if failure.code == _CONFLICT and failure.message.lower() in _ENDINGS:
            message = failure.message
        if not failure.metadata:
            return Failure(failure.code, message, {})
        fields = make_token("fields", self.encode(json.dumps(failure.metadata).encode()))
        return Failure(failure.code, message, {_METADATA: fields})

    def decode_error(self, failure: Failure) -> TerminalError:
        if self.codec is not None:
            metadata = dict(failure.metadata)
            if (fields := metadata.pop(_METADATA, None)) is not None:
                metadata |= json.loads(self.decode_text(fields))
            failure = Failure(failure.code, self.decode_text(failure.message), metadata)
        return from_failure(failure)

    def encode_text(
        self, text: str, label: str, bytes_max: int | None = ENCODED_EVENT_TEXT_BYTES_MAX
    ) -> str:
        """Encodes text as a token of the form ``[encoded <label>: <base64>]``.

        The text is first truncated to ``bytes_max`` bytes. If ``self.covers_text`` is false, the
        original text is returned instead.
        """
        if not self.covers_text:
            return text
        content = text.encode(errors="backslashreplace")[:bytes_max]
        return make_token(label, self.encode(content))

    def decode_text(self, text: str) -> str:
        """Replaces each ``[encoded …]`` marker in ``text`` with its decoded content."""
        if self.codec is None:
            return text
        return TOKEN.sub(lambda token: self._read(token[1]).decode(errors="ignore"), text)

    def encode_message(self, content: bytes) -> bytes:
        """Encodes a stream message. The result is still valid JSON."""
        return self.encode_json(content, "message") if self.covers_text else content

    def decode_messages(self, content: bytes) -> bytes:
        """Reverses ``encode_message`` for each item of a JSON array, and returns the new array."""
        if self.codec is None or b'"[encoded ' not in content:
            return content
        return join_items([self.decode_json(each) or each for each in split_items(content) or ()])

    def encode_json(self, content: bytes, label: str) -> bytes:
        """Applies the payload codec to a JSON value, keeping the result valid JSON.

        The encoded bytes are wrapped in the JSON string ``"[encoded <label>: <base64>]"``. If the
        codec makes no change, ``content`` is returned as is.
        """
        encoded = self.encode(content)
        return content if encoded == content else b'"%b"' % make_token(label, encoded).encode()

    def decode_json(self, content: bytes) -> bytes | None:
        """Reverses ``encode_json``. Returns None if the value isn't an ``"[encoded …]"`` string."""
        is_string = content.startswith(b'"[encoded ')
        token = TOKEN.fullmatch(content[1:-1].decode("latin-1")) if is_string else None
        return None if token is None else self._read(token[1])

    def _read(self, base64: str) -> bytes:
        try:
            content = b64decode(base64)
        except ValueError:
            refuse(UndecodablePayload("an encoded text is corrupt: it isn't valid base64"))
        return self.decode(content)


class _EncodedPayloads(Payloads):
    codec: PayloadCodec

    def __init__(self, codec: PayloadCodec) -> None:
        self.codec = codec
        self.covers_text = has_full_coverage(codec)

    def encode(self, content: bytes) -> bytes:
        return _call_unwatched(self.codec.encode, content)

    def decode(self, content: bytes) -> bytes:
        try:
            return _call_unwatched(self.codec.decode, content)
        except UndecodablePayload as error:
            refuse(error)
        except Exception as error:  # bulkhead: the codec is the program's code
            # Unless the codec asks for a pause, an outage of its key service is simply retried.
            if not getattr(self.codec, "full_coverage", False):
                raise
            refuse(UndecodablePayload(f"the codec can't decode a payload: {name_error(error)}"))


UNCHANGED = Payloads()


def payloads_for(codec: PayloadCodec | None) -> Payloads:
    if isinstance(codec, Payloads):
        return codec
    return UNCHANGED if codec is None else _EncodedPayloads(codec)


def refuse(error: Exception) -> NoReturn:
    """Raises a payload codec error in a way that a handler can't recover from.

    Inside a handler, this fails the attempt and raises ``AttemptOver``. Elsewhere, ``error`` itself
    is raised.

    A handler that could catch the error would go on to record commands for its error path. Once the
    codec was fixed, for example by adding a missing key, a replay would take a different path and
    no longer match the journal.
    """
    loop = asyncio._get_running_loop()
    if isinstance(loop, DurableLoop) and loop.attempt is not None:
        loop.attempt.abort(error)
    raise error


def _call_unwatched(function: Callable[[bytes], bytes], content: bytes) -> bytes:
    """Calls a payload codec's function without checking for side effects or non-determinism.

    Unlike a handler, a codec is allowed to generate random nonces and fetch keys.
    """
    loop = asyncio._get_running_loop()
    if not isinstance(loop, DurableLoop) or not (strict_mode.is_enabled or loop.is_guarded):
        return function(content)
    with loop.hidden():
        return function(content)

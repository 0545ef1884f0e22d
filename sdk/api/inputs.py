"""Deserializes an invocation's input, even if the handler's signature has since changed.

The server tells the worker which signature was in effect at the time of the call. The input can
then still be matched to the right parameters if, for example, a second parameter has been added. An
invalid input counts as the caller's error only if the signature hasn't changed.
"""

import asyncio
from collections.abc import Mapping
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, unquote
from zlib import crc32

import msgspec

from perdure.proto.frames import MessageType
from perdure.proto.input_declarations import NEEDS_NEW_CODE, SENDER_HEADER, is_same
from perdure.sdk.api.batch_inputs import advise_on_batch, is_batch
from perdure.sdk.api.encoded_inputs import decode_input
from perdure.sdk.api.former_inputs import check_sender_names, read_former
from perdure.sdk.errors import RetryLater, TerminalError, UndecodablePayload, UntypedValue
from perdure.sdk.runtime.default_values import DefaultValues, defaults_of
from perdure.sdk.runtime.payloads import refuse
from perdure.sdk.runtime.stops import stop
from perdure.sdk.serialization.codec_interface import Codec
from perdure.sdk.serialization.compatibility import encode_names
from perdure.sdk.serialization.input_advice import explain_input
from perdure.sdk.serialization.input_digests import digest_input
from perdure.sdk.serialization.payloads import ENCRYPTED
from perdure.sdk.serialization.signature import Signature
from perdure.sdk.source_location import describe_function, find_user_code

if TYPE_CHECKING:
    from perdure.sdk.api.handlers import Handler
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

METADATA = "perdure.input"
"""The handler metadata key under which the result of ``declare_input`` is registered.

The server retains earlier values, so it can report which signature a call was made against.
"""
_PAUSE_S_MAX = 60
_SOURCE = "input"
_ENCODED = ENCRYPTED, b'["[encoded item: ', b'"[encoded task: ', b'"[encoded input: '
_NO_CODEC = "the input is encrypted, and this worker has no key: pass an AesGcmCodec to its App"


class UnreadableInput(RetryLater):
    """Raised when a handler can't read an input accepted by earlier code.

    The invocation is retried rather than failed, because a later deployment may be able to read the
    input.
    """


class NeedsNewCode(UnreadableInput):
    """Ends an attempt whose input or function may be known only to the next version."""

    _code = NEEDS_NEW_CODE


def declare_input(signature: Signature) -> str:
    """Returns an *input declaration*: a string that summarizes a handler's parameters.

    Comparing two declarations shows whether the signature has changed. The format is
    ``NAMES:CHECKSUM:FIELDS``, where ``NAMES`` lists the parameters and ``CHECKSUM`` covers their
    types. ``FIELDS`` contains hashes of the field names in those types, and is omitted if empty.
    """
    names, rules = ",".join(map(quote, signature.arguments)), signature.input_rules()
    fields = encode_names((rules or {}).get("jsonSchema"))
    return f"{names}:{crc32(msgspec.json.encode(rules)):08x}{fields and f':{fields}'}"


@lru_cache(maxsize=4096)
def declared_by(handler: "Handler[..., Any]") -> str:
    """Returns the cached result of ``declare_input`` for a handler's current signature."""
    return declare_input(handler.signature)


@lru_cache(maxsize=4096)
def sender_headers(handler: "Handler[..., Any]") -> Mapping[str, str]:
    """Returns the header with which a send declares its input.

    A send to a plain service always has it, so that it can wait for new code. Any call has it if it
    names its arguments, so that the callee can notice a rename, or if it has a previous signature,
    so that the callee can choose its definition.
    """
    is_useful = handler.kind is None or len(handler.signature.arguments) > 1
    if not (
        handler.definition_name or (is_useful and not handler.service_name.startswith("perdure."))
    ):
        return {}
    try:
        return {SENDER_HEADER: ":".join(declared_by(handler).split(":")[:2])}
    except Exception:  # bulkhead: a caller's types only have to be serializable, not have a schema
        return {}


def encode_arguments(
    attempt: "HandlerAttempt", signature: Signature, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> bytes:
    """Serializes the arguments that a handler passes, or stops it if one would change its type."""
    try:
        return signature.encode(args, kwargs)
    except UntypedValue as error:
        stop(attempt, UntypedValue(f"{find_user_code()}: {error.args[0]}"))
    return signature._replace(allows_losses=True).encode(args, kwargs)


def digest_own_input(handler: "Handler[..., Any]", attempt: "HandlerAttempt") -> bytes:
    """Returns a digest by which a send can be compared with an invocation's own input."""
    payload = attempt.journal.input if attempt.payloads.codec is None else decode_input(attempt)
    return digest_input(handler.signature, payload)


def read_input(handler: "Handler[..., Any]", attempt: "HandlerAttempt") -> dict[str, Any]:
    """Deserializes an invocation's input into the handler's arguments, keyed by name.

    Raises:
        TerminalError: The caller's input doesn't match the handler's signature.
        UnreadableInput: The input was accepted before the signature changed, or may need new code.
    """
    signature, content = handler.signature, attempt.journal.input
    payload = content if attempt.payloads.codec is None else decode_input(attempt)
    if not signature.has_factories and attempt.journal.default_values is None:
        return _decode(handler, attempt, signature, payload)
    # An input is also read to choose a definition or to check it, which must leave no trace.
    is_running = attempt.handler is not None and not attempt.is_over
    is_chosen = is_running and (attempt.definition or not attempt.handler.previous_definitions)
    defaults = defaults_of(attempt) if is_chosen else DefaultValues(attempt)

    def decode(name: str, codec: Codec, part: bytes) -> Any:
        # A payload with a single argument doesn't name it, so the parameter may be renamed.
        return defaults.decode(_SOURCE, codec, part, "" if part == payload else name)

    codecs = {
        name: codec._replace(decode=partial(decode, name, codec))
        for name, codec in signature.arguments.items()
    }
    arguments = _decode(handler, attempt, signature._replace(arguments=codecs), payload)
    if is_chosen:
        defaults.commit(_SOURCE)
    return arguments


def wait_for_new_code(attempt: "HandlerAttempt", problem: str, cause: Exception) -> None:
    """Ends the attempt if the invocation may wait for new code, and otherwise returns.

    The server decides whether it may wait, and for how long. Nothing is recorded in the journal.

    Raises:
        NeedsNewCode: The invocation will be retried.
        CancelledError: It has been cancelled.
    """
    if not (delay_ms := attempt.start.new_code_delay_ms):
        return
    if attempt.take_cancel():
        attempt.cancel()
        raise asyncio.CancelledError
    message = f"waiting up to an hour for new code, because {problem}"
    raise NeedsNewCode(delay_ms / 1000, message) from cause


def _decode(
    handler: "Handler[..., Any]", attempt: "HandlerAttempt", signature: Signature, payload: bytes
) -> dict[str, Any]:
    try:
        signature.check_depth(payload)
    except TerminalError as failure:
        if not _has_begun(attempt):  # earlier releases had no limit
            raise _explain(handler, attempt, payload, failure) from failure.__cause__
    declared = attempt.start.declared_input
    try:
        if len(signature.arguments) > 1 and (sent := _read_sender(attempt)):
            check_sender_names(signature, sent, payload)
            if _is_older_sender(handler, attempt, sent):
                return signature.complete(read_former(signature, sent, payload))
        if declared and not is_same(declared, declared_by(handler)):
            declared = _choose_declaration(handler, attempt, declared)
            if not is_same(declared, declared_by(handler)):
                return signature.complete(read_former(signature, declared, payload))
        given = signature.decode(payload)
        if signature.checks and _is_new_call(handler, attempt):
            signature.check_constraints(given)
        return signature.complete(given)
    except TerminalError as failure:
        if payload.startswith(_ENCODED):
            refuse(UndecodablePayload(_NO_CODEC))
        sent = _read_sender(attempt)
        is_foreign = sent and not is_same(sent, declared_by(handler))
        if is_foreign and handler.kind is None and attempt.journal.peek() is None:
            name = f"{handler.service_name}/{handler.name}"
            wait_for_new_code(attempt, f"{name} rejects the input: {failure}", failure)
        is_present = declared is None or is_same(declared, declared_by(handler))
        if _has_begun(attempt) or not is_present:
            raise _unreadable(handler, attempt, failure) from failure
        raise _explain(handler, attempt, payload, failure) from failure.__cause__


def _explain(
    handler: "Handler[..., Any]", attempt: "HandlerAttempt", payload: bytes, failure: TerminalError
) -> TerminalError:
    with attempt.loop.hidden():  # validators run again, once for each item
        advice = advise_on_batch(handler, attempt.start.name, payload)
    return explain_input(handler.signature, payload, failure, advice)


def _read_sender(attempt: "HandlerAttempt") -> str:
    """Returns the sender's declaration. The ingress omits one that equals the registered one."""
    return attempt.journal.read_all_headers().get(SENDER_HEADER, "")


def _is_older_sender(handler: "Handler[..., Any]", attempt: "HandlerAttempt", sent: str) -> bool:
    """Returns whether the sender has only the first of the handler's several parameters.

    A single argument is sent without its name, so a dictionary could pass for several arguments.
    """
    signature, run = handler.signature, attempt.start.run
    if unquote(sent.partition(":")[0]) != next(iter(signature.arguments)):
        return False
    if (run and run.continued_lsn) or is_batch(handler):
        return False  # the input doesn't come from that sender alone
    return len(signature.required) < 2


def _choose_declaration(
    handler: "Handler[..., Any]", attempt: "HandlerAttempt", accepted: str
) -> str:
    """Returns the sender's declaration if this code has caught up with it, or else ``accepted``."""
    sent = _read_sender(attempt)
    run = attempt.start.run
    if not sent or (run and run.number) or is_batch(handler):
        return accepted  # the input doesn't come from that sender alone
    # The checksum also depends on library versions, so added parameters are recognized by name.
    names = {*unquote(sent.partition(":")[0]).split(",")}
    has_added = sent.count(",") > accepted.partition(":")[0].count(",")
    is_caught_up = has_added and names <= handler.signature.arguments.keys()
    return sent if is_caught_up or is_same(sent, declared_by(handler)) else accepted


def _is_new_call(handler: "Handler[..., Any]", attempt: "HandlerAttempt") -> bool:
    """Returns whether rejecting the input would fail only one caller, before any work is done."""
    run = attempt.start.run
    return not (_has_begun(attempt) or (run and run.continued_lsn) or is_batch(handler))


def _has_begun(attempt: "HandlerAttempt") -> bool:
    """Returns whether an earlier attempt got past decoding the input, judging by the journal."""
    recorded = attempt.journal.peek()
    return recorded is not None and recorded.kind != MessageType.OUTPUT_COMMAND


def _unreadable(
    handler: "Handler[..., Any]", attempt: "HandlerAttempt", failure: TerminalError
) -> UnreadableInput:
    pause_s = min(2**attempt.start.retries, _PAUSE_S_MAX)
    place = describe_function(handler.function)
    return UnreadableInput(
        pause_s,
        f"{handler.service_name}/{handler.name} ({place}) can't read an input that earlier code "
        f"accepted: {failure}. The invocation will be retried until you deploy compatible code. "
        "Keep the old arguments and types until the existing calls have completed, and give new "
        "arguments and fields a default",
    )

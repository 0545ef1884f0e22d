"""Keeps an invalid item out of a batch, where it would fail the calls of every other sender.

Other inputs aren't checked by their sender, because the handler may run another version of the
code, and a rejection affects nobody else.
"""

from typing import TYPE_CHECKING, Protocol

from perdure.proto.runs import REFUSED_INPUT
from perdure.sdk.errors import TerminalError
from perdure.sdk.protocol import commands
from perdure.sdk.serialization.json_text import join_items, split_items
from perdure.sdk.serialization.signature import Signature

if TYPE_CHECKING:
    from perdure.sdk.api.handler_options import HandlerOptions
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

_BAD_REQUEST = 400
_INDEXES_LISTED_MAX = 100  # keeps a failure's message readable


class _Callee(Protocol):
    """The parts of a handler that describe its input."""

    @property
    def service_name(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def options(self) -> "HandlerOptions": ...
    @property
    def signature(self) -> Signature: ...


def is_batch(handler: _Callee) -> bool:
    """Returns whether a handler declares that it receives the items of several calls."""
    gather = handler.options.gather
    return gather is not None and bool(gather.within or gather.count)


def check_input(handler: _Callee, content: bytes) -> None:
    """Checks a client's serialized input, if the handler batches its calls.

    Raises:
        TerminalError: The handler couldn't decode the input.
    """
    if is_batch(handler) and (message := _find_refusal(handler, content)):
        raise TerminalError(message, code=_BAD_REQUEST)


def record_refusal(
    attempt: "HandlerAttempt", handler: _Callee, content: bytes
) -> TerminalError | None:
    """Returns the error that takes the place of a handler's call, or None if it may be made.

    A refusal is recorded, and a replay follows the journal instead of checking again. The types may
    have changed since, and earlier releases recorded calls without checking them.
    """
    message = ""
    if (recorded := attempt.journal.peek()) is not None:
        if not (commands.is_run(recorded) and commands.starts(recorded, REFUSED_INPUT)):
            return None
    elif not (is_batch(handler) and (message := _find_hidden(attempt, handler, content))):
        return None

    def make() -> bytes:
        # A crash may have separated the entry from its value.
        text = message or _find_hidden(attempt, handler, content) or _describe(handler)
        return attempt.payloads.encode(text.encode(errors="backslashreplace"))

    stored = attempt.record_now(attempt.journal.next_completion(), REFUSED_INPUT, make)
    return TerminalError(attempt.payloads.decode(stored).decode(), code=_BAD_REQUEST)


def advise_on_batch(handler: _Callee, invocation_id: str, payload: bytes) -> str:
    """Names the invalid items of a rejected input, and explains how to resend the others.

    Returns "" unless the input is a batch that contains such items.
    """
    items = (split_items(payload) or []) if is_batch(handler) else []
    invalid = [n for n, item in enumerate(items) if _find_problem(handler, join_items([item]))]
    if not invalid:
        return ""
    if len(invalid) == len(items):
        return "No item in this batch is valid, so the handler didn't run"
    indexes = ", ".join(map(str, invalid[:_INDEXES_LISTED_MAX]))
    if len(invalid) > _INDEXES_LISTED_MAX:
        indexes += f" and {len(invalid) - _INDEXES_LISTED_MAX:,} more"
    subject = "item at index {} is" if len(invalid) == 1 else "items at indexes {} are"
    return (
        f"The {subject.format(indexes)} invalid, so none of the {len(items):,} items in this batch "
        "was processed. To resend the rest, download the batch from the admin API at "
        f"/perdure/invocations/{invocation_id}/journal/0?part=value, remove what is invalid, and "
        f"pipe it to `perdure call {handler.service_name}/{handler.name} -`"
    )


def _find_hidden(attempt: "HandlerAttempt", handler: _Callee, content: bytes) -> str:
    with attempt.loop.hidden():  # a replay skips the check, so validators must leave no trace
        return _find_refusal(handler, content)


def _find_refusal(handler: _Callee, content: bytes) -> str:
    problem = _find_problem(handler, content)
    return problem and f"{problem}. {_describe(handler)}"


def _describe(handler: _Callee) -> str:
    name = f"{handler.service_name}/{handler.name}"
    return f"The input wasn't sent, because it would fail a whole batch of {name}"


def _find_problem(handler: _Callee, content: bytes) -> str:
    """Returns why the handler would reject a serialized input, or "" if it wouldn't."""
    try:
        handler.signature.check_depth(content)
        handler.signature.decode(content)
    except TerminalError as error:
        return error.message or "the input is invalid"
    except Exception:  # bulkhead: a default factory such as `uuid4` works only in the handler
        return ""
    return ""

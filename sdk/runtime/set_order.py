"""Keeps a serialized set from looking like a changed value in a replay.

A set becomes a JSON array whose order varies between processes. Sorting it would slow down every
call, and wouldn't help with existing journals.
"""

import json
from collections.abc import Callable

from perdure.sdk.protocol.commands import read_input
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.serialization.round_trip import find_differences


def restore_set_order(
    attempt: HandlerAttempt, content: bytes, decode: Callable[[bytes], object]
) -> bytes:
    """Returns ``content``, or the next recorded command's value if only set order differs."""
    command = attempt.journal.peek()
    if command is None or b"[" not in content or content in command.payload:
        return content
    stored = read_input(command)
    recorded = attempt.payloads.decode_arguments(stored) if stored else None
    if recorded is None or recorded == content or len(recorded) != len(content):
        return content
    try:
        if _sort_arrays(json.loads(recorded)) != _sort_arrays(json.loads(content)):
            return content
        with attempt.loop.hidden():  # only the declared type tells sets from lists
            return content if any(find_differences(decode(recorded), decode(content))) else recorded
    except Exception:  # bulkhead: validators are the program's code, and the difference is reported
        return content


def _sort_arrays(value: object) -> object:
    if isinstance(value, dict):
        return {key: _sort_arrays(value[key]) for key in sorted(value)}
    return sorted(map(_sort_arrays, value), key=repr) if isinstance(value, list) else value

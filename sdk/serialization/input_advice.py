"""Explains why an input doesn't match a handler's signature.

The messages never quote the input, which may be confidential.
"""

import json
from difflib import get_close_matches

from perdure.sdk.errors import TerminalError
from perdure.sdk.import_advice import NO_CONTEXT
from perdure.sdk.serialization.signature import Signature
from perdure.sdk.serialization.signature_advice import is_context

_KEYS_COMPARED_MAX = 20


def explain_input(
    signature: Signature, payload: bytes, error: TerminalError, advice: str = ""
) -> TerminalError:
    """Adds ``advice`` to the error for a rejected input, or else advice on a common mistake."""
    if type(error) is not TerminalError or error.metadata:
        return error  # it comes from the program's own validator, and callers may depend on it
    advice = advice or _advise_on_input(signature, payload)
    return TerminalError(f"{error.message}. {advice}", code=error.code) if advice else error


def _advise_on_input(signature: Signature, payload: bytes) -> str:
    first, *others = signature.parameters.values()
    try:
        body = json.loads(payload or b"null")
    except RecursionError:
        return ""
    except ValueError:
        return "Send valid JSON, with strings in double quotes. In a shell, write '\"text\"'"
    keys = [*body] if isinstance(body, dict) else None
    if is_context(first) and first.name not in (keys or ()):
        return f"The handler has a `{first.name}` parameter, but {NO_CONTEXT}"
    if others and keys is None:
        fields = ", ".join(f'"{name}": ...' for name in signature.parameters)
        return f"The handler has several parameters, so send a JSON object: {{{fields}}}"
    if not others and keys == [first.name] and _is_accepted(signature, body[first.name]):
        return (
            "The handler has only one parameter, so send the value on its own, without "
            f'{{"{first.name}": ...}} around it'
        )
    unknown = [key for key in keys or () if key not in signature.parameters][:_KEYS_COMPARED_MAX]
    for name in signature.required if others else ():
        if name not in (keys or ()) and get_close_matches(name, unknown, n=1):
            return f'The input has a field with a similar name: check the spelling of "{name}"'
    return ""


def _is_accepted(signature: Signature, value: object) -> bool:
    try:
        signature.decode(json.dumps(value).encode())
    except Exception:  # bulkhead: a failing validator mustn't make the original error retryable
        return False
    return True

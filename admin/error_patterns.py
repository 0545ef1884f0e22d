"""Reduces error messages to patterns, so that failures with the same cause can be grouped.

perdure's SDK puts an error's class and source location in its message, even if the rest is
encrypted. Reading them from there works for every release of the SDK, and for the results in a
parent's journal, which outlive the children.
"""

import re

from perdure.core.limits import EVENT_TEXT_CHARACTERS_MAX
from perdure.node.invoker.cancellation import mask_numbers

_BEGINNING_CHARACTERS = 300
_CIPHERTEXT = re.compile(r"(\[encoded [^\[\]]{1,200}: )[A-Za-z0-9+/=]*\]?")
_ID = re.compile(r"\b(?:inv|sign|prom)_1[\w-]+")
_LOCATION = r"([^\s()]{1,200}\.py:\d+) in [\w<>]+"
_LINE = r"([^\s()]{1,200}\.py:\d+)"
_ENCODED = re.compile(rf"\[encoded (\w+) at {_LINE}(?: in [\w<>]+)?: ")
_PROGRAM_FAULT = re.compile(r" \[(PY\d{4})\]")
_RAISED_AT = re.compile(rf" \({_LOCATION}\)(?=$|, caused by |\. )")
# The class may follow the introduction of a step's failure, or of a Django task's attempt.
_CLASS = re.compile(
    r"(?:step \S+ [^:]*: )?(?:AttemptFailed: attempt \d+ on \S+ raised )?([\w.<>]+)(?:: |$)"
)
_STEP_FAILED = re.compile(r"step (\S+) failed (?:once|\d+ times): (\w+)(?:: |$)")
_MISMATCH = re.compile(r"This code doesn't match the journal of |The recorded result of ")
_MISMATCH_AT = re.compile(rf" {_LOCATION}")


def pattern_of(message: str) -> str:
    """Returns the text that identifies an error's group.

    This is the error's origin if it has one, and otherwise the beginning of its message with ``#``
    in place of numbers and IDs.
    """
    return find_origin(message) or mask(beginning_of(without_ciphertext(message)))


def find_origin(message: str) -> str | None:
    """Returns an error's class, file and line, as in ``KeyError at shop.py:41``, if it has them."""
    if ".py:" not in message:
        return None
    text = " ".join(message[:EVENT_TEXT_CHARACTERS_MAX].split())
    if encoded := _ENCODED.match(text):
        return f"{encoded[1]} at {encoded[2]}"
    if (fault := _PROGRAM_FAULT.search(text)) and (line := re.search(_LINE, text)):
        return f"{fault[1]} at {line[1]}"
    if _MISMATCH.match(text) and (location := _MISMATCH_AT.search(text)):
        return f"JournalMismatch at {location[1]}"
    if location := _RAISED_AT.search(text):
        kind = _CLASS.match(text, endpos=location.start())
        return f"{kind[1] if kind else 'error'} at {location[1]}"
    return None


def find_step_origin(message: str) -> str | None:
    """Returns the class and step of a step's final failure, whose message has no location."""
    failed = _STEP_FAILED.match(message)
    return f"{failed[2]} in step {failed[1]}" if failed else None


def mask(message: str) -> str:
    """Collapses a message to one line without ciphertext, and masks its numbers and IDs."""
    return mask_numbers(_ID.sub("#", " ".join(without_ciphertext(message).split())))


def beginning_of(message: str) -> str:
    """Truncates a message at a word boundary, and collapses it to one line."""
    if len(message) > _BEGINNING_CHARACTERS:
        message = message[:_BEGINNING_CHARACTERS]
        message = message.rpartition(" ")[0] or message
    return " ".join(message.split())


def without_ciphertext(message: str) -> str:
    """Removes the encrypted parts of an error message, so that messages can be compared.

    Encrypting the same text twice produces different ciphertexts.
    """
    return _CIPHERTEXT.sub(r"\1", message)

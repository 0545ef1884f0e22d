"""How a sender declares its input, and how a worker asks to wait for code that can read it."""

SENDER_HEADER = "x-perdure-sender-input"
"""The input declaration in the code of a caller, as ``NAMES:CHECKSUM``."""
TYPED_CALLER_HEADER = "x-perdure-typed-caller"
"""Marks a call from Python, which expects the result to have the types that were returned."""
CALLS, SENDS = "call", "send"
"""The values of that header. A sender may never read the result, so its result is never refused."""
NEEDS_NEW_CODE = 573
"""The error code of an attempt that should be retried as soon as new code is deployed."""


def is_same(declared: str, full: str) -> bool:
    """Returns whether two input declarations describe the same signature.

    Senders and earlier releases omit the last part of ``NAMES:CHECKSUM:FIELDS``, so that part is
    compared only if ``declared`` includes it.
    """
    return declared == full or (declared.count(":") == 1 and full.startswith(f"{declared}:"))

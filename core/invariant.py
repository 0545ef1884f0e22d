"""Assertions that also run in production, even with ``python -O``.

A violated invariant is a bug rather than an operational error. The exception derives from
``BaseException``, so that ``except Exception`` can't swallow it.
"""


class InvariantViolation(BaseException):
    """Raised when an invariant is violated. ``facts`` contains the relevant values."""

    def __init__(self, message: str, facts: dict[str, object]) -> None:
        listed = " ".join(f"{name}={value!r}" for name, value in facts.items())
        super().__init__(f"{message} [{listed}]" if listed else message)
        self.facts = facts


def invariant(condition: bool, message: str, **facts: object) -> None:
    """Raises ``InvariantViolation`` with the message and facts if ``condition`` is false."""
    if not condition:
        raise InvariantViolation(message, facts)

"""The errors with which the ``durable`` fixture fails a test."""


class Stuck(AssertionError):
    """Raised when a handler under test can't complete.

    The handler is waiting for input that never arrives, failing repeatedly, or looping forever. The
    message explains which.
    """


class ReplayDiffers(AssertionError):
    """Raised when a handler under test behaves differently as its journal is replayed."""

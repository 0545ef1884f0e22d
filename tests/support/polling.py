"""How often a test looks at something that takes a while."""

import time


def next_pause(started: float) -> float:
    """Returns the seconds until the next look, an eighth of the time since ``started``.

    ``started`` is a time of ``time.monotonic``. A look at a server takes CPU that the server needs
    for what the test waits for.
    """
    return min(max((time.monotonic() - started) / 8, 0.02), 0.5)

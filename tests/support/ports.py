"""Free ports of 127.0.0.1, which belong to one test process.

They are below the range from which the kernel chooses ports of outgoing connections. So a port that
was free is still free when a server opens it, or opens it again after a restart.
"""

import os
import random
import socket

_ALL = range(15_000, 32_000)
# pytest-xdist numbers its processes: gw0, gw1, …
_PROCESSES = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
_NUMBER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % _PROCESSES
_EACH = len(_ALL) // _PROCESSES
_OWN = _ALL[_NUMBER * _EACH : (_NUMBER + 1) * _EACH]
_dice = random.Random()  # tests may seed the common one
_given: set[int] = set()


def free_port() -> int:
    """Returns a free port that was not returned before."""
    return free_ports(1)


def free_ports(count: int) -> int:
    """Returns the first of ``count`` adjacent free ports.

    No port is returned twice: its owner may open it much later, and a server identifies a
    deployment by its address.
    """
    for _ in range(len(_ALL)):
        first = _dice.randrange(_OWN.start, _OWN.stop - count)
        block = range(first, first + count)
        if _given.isdisjoint(block) and all(map(_is_free, block)):
            _given.update(block)
            return first
    raise RuntimeError(f"{_OWN} has no {count} free ports side by side")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True

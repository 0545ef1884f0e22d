"""A thread-safe ``sys.setprofile``.

Python 3.11 raises ``RuntimeError`` if two threads are inside ``sys.setprofile`` at the same time.
That can happen once the ``guard`` module has installed its audit hook, because ``sys.setprofile``
calls the hook, which may release the GIL.
"""

import os
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

_lock = threading.RLock()


def set_profile(function: Callable[[FrameType, str, Any], None] | None) -> None:
    """Sets or removes the current thread's profile function."""
    with _lock:
        sys.setprofile(function)


if hasattr(os, "register_at_fork"):  # a client on Windows imports the program too
    # A fork would otherwise inherit another thread's unfinished call.
    os.register_at_fork(
        before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
    )

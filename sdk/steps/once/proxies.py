"""Sees through the transparent proxies around sessions and connections.

Monitoring agents wrap every connection in one, and Werkzeug's ``LocalProxy`` stands for a different
connection in each context. They forward attributes, including ``__class__``, but ``type``, ``id``
and ``is`` still see the proxy.
"""

from collections.abc import Container
from typing import Any


def find_library(db: object, supported: Container[str]) -> str | None:
    """Returns the supported package that defines the class of ``db`` or a base class, if any."""
    packages = (kind.__module__.partition(".")[0] for kind in db.__class__.__mro__)
    return next((each for each in packages if each in supported), None)


def unwrap(db: Any, method: str) -> Any:
    """Returns the object behind any number of proxies, or ``db`` itself if it lacks ``method``.

    Each kind of proxy stores its target differently, but a forwarded method is always bound to the
    target. Choose a method that runs no SQL, because agents override those that do.
    """
    return getattr(getattr(db, method, None), "__self__", db)

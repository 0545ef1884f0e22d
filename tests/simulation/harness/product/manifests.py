"""Caches the work of registering a program, which is the same in every seed."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from unittest.mock import patch

from perdure import App
from perdure.node.registry import digests

_normalize_schema = cache(digests._normalize_schema)


def restarted(app: App) -> App:
    """Returns a copy of an app in the current context, with the same cache of manifests."""
    copy = App(*app.services.values(), codec=app.payloads)
    copy.discover = app.discover
    return copy


@contextmanager
def cached_schemas() -> Iterator[None]:
    """Makes nodes normalize each JSON schema only once."""
    with patch.object(digests, "_normalize_schema", _normalize_schema):
        yield

"""Reports missing optional dependencies with instructions for installing them."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager

_PACKAGES = frozenset(
    [
        *("click", "cryptography", "google", "grpc", "jwt", "lmdb", "prometheus_client"),
        *("pysyncobj", "rich", "uvloop", "xxhash", "zstandard"),
    ]
)


class ServerMissing(ImportError):
    """A feature requires the ``server`` extra, which isn't installed."""


@contextmanager
def needing_server(what: str) -> Iterator[None]:
    """Turns a failed import of a server dependency into an error with installation instructions.

    ``what`` names the feature that needs the ``server`` extra, for the message. Garbage collection
    is paused in the block, because it would slow down the imports and find nothing to collect.

    Raises:
        ServerMissing: One of the server's dependencies isn't installed.
    """
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    except ModuleNotFoundError as missing:
        if (missing.name or "").partition(".")[0] not in _PACKAGES:
            raise
        raise ServerMissing(f"{what} needs the server: pip install 'perdure[server]'") from None
    finally:
        if was_collecting:
            gc.enable()

"""Eager loading of modules that are otherwise imported lazily.

A node imports them in a background thread while it is already serving calls. The supervisor imports
them before forking, so that the engine processes share the memory.
"""

import gc
from collections.abc import Iterable
from importlib import import_module

ADMIN_MODULES = ("perdure.server.administration",)
CLUSTER_MODULES = (
    "perdure.admin.metrics.http_endpoint",
    "perdure.cluster.protocol.protobuf_codec",
    "perdure.node.bootstrap.cluster_bootstrap",
    "perdure.server.setup.cluster",
)


def preload(modules: Iterable[str]) -> None:
    """Imports ``modules``, then calls ``gc.freeze`` so that later collections skip them."""
    was_collecting = gc.isenabled()
    gc.disable()  # Imports leave almost no garbage, so collecting would only cost time.
    for name in modules:
        import_module(name)
    gc.freeze()
    if was_collecting:
        gc.enable()

"""Imports modules ahead of their first use: in a thread, or before engine processes are forked."""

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
    """Imports modules, and excludes their objects from all later garbage collections."""
    was_collecting = gc.isenabled()
    gc.disable()  # Imports leave almost no garbage, so collecting would only cost time.
    for name in modules:
        import_module(name)
    gc.freeze()
    if was_collecting:
        gc.enable()

"""Selects an HTTP codec by its configured name.

``auto`` selects the native codec if it is installed, and the pure-Python one otherwise (see
DESIGN.md). Codec modules are imported on first use.
"""

import importlib
import sys
from collections.abc import Callable
from functools import cache
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from typing import Protocol, cast

from perdure.web.codec_interface import ClientCodec, ServerCodec

CODEC_NAMES = ("auto", "zttp", "hyper")
_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_MODULES = {
    ("zttp", "HTTP/1.1"): "perdure.web.zttp_http1",
    ("zttp", "HTTP/2.0"): "perdure.web.zttp_http2",
    ("hyper", "HTTP/1.1"): "perdure.web.h11_codec",
    ("hyper", "HTTP/2.0"): "perdure.web.h2_codec",
}


class _CodecModule(Protocol):
    """A module that provides ``Client`` and ``Server`` codecs for one HTTP version."""

    Client: Callable[[bool], ClientCodec]
    Server: Callable[..., ServerCodec]


def make_client_codec(name: str, version: str, is_secure: bool) -> ClientCodec:
    """Returns a client codec for ``version``, which is "HTTP/1.1" or "HTTP/2.0"."""
    return _load(name, version).Client(is_secure)


def make_server_codec(name: str, version: str, streams_max: int | None = None) -> ServerCodec:
    """Returns a server codec for ``version``, which is "HTTP/1.1" or "HTTP/2.0".

    The HTTP/1.1 codec also handles HTTP/1.0. For HTTP/2, ``streams_max`` overrides the advertised
    limit on concurrent streams.
    """
    codec = _load(name, version)
    if version != "HTTP/2.0" or streams_max is None:
        return codec.Server()
    return codec.Server(streams_max)


def detect_version(start: bytes) -> str | None:
    """Detects the HTTP version from a connection's first bytes.

    Returns None if more data is needed.
    """
    if start.startswith(_HTTP2_PREFACE):
        return "HTTP/2.0"
    return None if _HTTP2_PREFACE.startswith(start) else "HTTP/1.1"


def load_native_codec() -> None:
    """Makes ``import zttp`` load only the package's native module.

    The other modules implement QUIC, and would add 10% to a node's startup time. Call this only if
    nothing else in the process uses the package.
    """
    package = find_spec("zttp")
    if package is None or "zttp" in sys.modules:
        return
    spec = PathFinder.find_spec("zttp._zttp", package.submodule_search_locations)
    if spec is not None and spec.loader is not None:
        native = module_from_spec(spec)
        spec.loader.exec_module(native)
        sys.modules["zttp"] = sys.modules["zttp._zttp"] = native


@cache
def _load(name: str, version: str) -> _CodecModule:
    if name not in CODEC_NAMES:
        raise ValueError(f"unknown HTTP codec {name!r}: use one of {', '.join(CODEC_NAMES)}")
    if name == "auto":
        name = "zttp" if find_spec("zttp") is not None else "hyper"
    version = "HTTP/2.0" if version == "HTTP/2.0" else "HTTP/1.1"
    return cast(_CodecModule, importlib.import_module(_MODULES[name, version]))

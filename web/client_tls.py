"""TLS context caching for the HTTP client."""

import ssl
from collections.abc import Callable
from functools import partial

from perdure.web.tls_files import CurrentContext

_ALPN = {"HTTP/1.1": ["http/1.1"], "HTTP/2.0": ["h2"], None: ["h2", "http/1.1"]}


class ClientTls:
    """Caches one TLS context per HTTP version.

    Connections share the contexts, because each copy of the system's CA certificates uses about a
    megabyte.
    """

    def __init__(self, make: Callable[[], ssl.SSLContext], version: Callable[[], object]) -> None:
        self._make = make
        self._version = version
        self._contexts: dict[str | None, CurrentContext] = {}

    def get(self, http_version: str | None) -> ssl.SSLContext:
        """Returns the TLS context for a new connection.

        If ``http_version`` is None, the server chooses the version through ALPN.

        Raises:
            InvalidConfiguration: The TLS files can't be loaded, and no context is cached.
        """
        context = self._contexts.get(http_version)
        if context is None:
            make = partial(self._make_for, http_version)
            context = self._contexts[http_version] = CurrentContext(self._version, make)
        return context.get()

    def _make_for(self, http_version: str | None) -> ssl.SSLContext:
        context = self._make()
        context.set_alpn_protocols(_ALPN[http_version])
        return context

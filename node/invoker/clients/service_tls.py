"""TLS for connections to services: trusted CAs and the node's client certificate."""

import ssl

from perdure.core.errors import InvalidConfiguration
from perdure.node.config.invoker_settings import InvokerConfig
from perdure.web.tls_files import load_authority, load_pair, read_stamps


class ServiceTls:
    """Builds the client TLS context from files that may be rotated while the node is running."""

    def __init__(self, config: InvokerConfig) -> None:
        """Validates the settings by loading the files.

        Raises:
            InvalidConfiguration: A setting is missing, or a file is unusable.
        """
        self._authority = config.tls_authority_file
        self._certificate, self._key = config.tls_certificate_file, config.tls_key_file
        if (self._certificate is None) != (self._key is None):
            raise InvalidConfiguration(
                "invoker.tls-certificate-file and invoker.tls-key-file must be used together: set "
                "both"
            )
        files = (self._authority, self._certificate, self._key)
        self._files = [path for path in files if path is not None]
        if self._files:
            self.make_context()

    def make_context(self) -> ssl.SSLContext:
        """Creates a TLS context that trusts the system's CAs as well as the configured one.

        The context also presents the node's client certificate, if one is configured.

        Raises:
            InvalidConfiguration: A file is unusable.
        """
        context = ssl.create_default_context()
        if self._authority is not None:
            load_authority(context, self._authority)
        if self._certificate is not None and self._key is not None:
            load_pair(context, self._certificate, self._key)
        return context

    def version(self) -> object:
        """Returns an opaque value that changes whenever a CA, certificate or key file changes.

        The HTTP client rebuilds its TLS context on seeing a new value.

        Raises:
            InvalidConfiguration: A file is missing.
        """
        return read_stamps(self._files)

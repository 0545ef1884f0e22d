"""TLS towards services: the authorities that the node trusts, and its own certificate."""

import ssl

from perdure.core.errors import InvalidConfiguration
from perdure.node.config.invoker_settings import InvokerConfig
from perdure.web.tls_files import load_authority, load_pair, read_stamps


class ServiceTls:
    """Makes the TLS context for connections to services, from files that may be replaced."""

    def __init__(self, config: InvokerConfig) -> None:
        """Loads the files once.

        Raises:
            InvalidConfiguration: a setting is missing, or a file can't be used.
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
        """Returns a context that also trusts the authorities of the system.

        Raises:
            InvalidConfiguration: a file can't be used.
        """
        context = ssl.create_default_context()
        if self._authority is not None:
            load_authority(context, self._authority)
        if self._certificate is not None and self._key is not None:
            load_pair(context, self._certificate, self._key)
        return context

    def version(self) -> object:
        """Returns a value that changes with the files.

        Raises:
            InvalidConfiguration: a file is missing.
        """
        return read_stamps(self._files)

"""TLS configuration for clients, and troubleshooting advice for certificate errors."""

import os
import ssl
from pathlib import Path

from perdure.core.errors import InvalidConfiguration
from perdure.web.request_stream import StreamFailure
from perdure.web.tls_files import CurrentContext, load_authority, load_pair, read_stamps

_PASS_CERTIFICATE = "pass certificate_file and key_file to the client"


class TlsFiles:
    """The TLS files that a client uses.

    ``ca_file`` holds an extra CA certificate to trust. ``certificate_file`` and ``key_file``
    identify the client to the server.

    Raises:
        ValueError: A file can't be loaded, or a key is given without a certificate.
    """

    def __init__(
        self,
        ca_file: str | os.PathLike[str] | None,
        certificate_file: str | os.PathLike[str] | None,
        key_file: str | os.PathLike[str] | None,
    ) -> None:
        if key_file is not None and certificate_file is None:
            raise ValueError("key_file requires certificate_file")
        # The paths are absolute because the program may change its directory.
        self.ca_file, self.certificate_file, self.key_file = (
            None if path is None else Path(path).absolute()
            for path in (ca_file, certificate_file, key_file)
        )
        try:
            self._load(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        except InvalidConfiguration as error:
            raise ValueError(error.message) from error
        self.context = CurrentContext(self.version, self.make_context)
        """The context for blocking connections. An async pool creates one per HTTP version."""

    def make_context(self) -> ssl.SSLContext:
        """Creates an SSL context from these files. The context also trusts the system's CAs."""
        return self._load(ssl.create_default_context())

    def version(self) -> object:
        """Returns a value that changes when one of the files is replaced."""
        return read_stamps(filter(None, (self.ca_file, self.certificate_file, self.key_file)))

    def _load(self, context: ssl.SSLContext) -> ssl.SSLContext:
        if self.ca_file is not None:
            load_authority(context, self.ca_file)
        if self.certificate_file is not None:
            load_pair(context, self.certificate_file, self.key_file or self.certificate_file)
        return context


def explain_failure(failure: StreamFailure, files: TlsFiles | None) -> StreamFailure:
    """Returns an HTTPS failure with advice on fixing certificate problems.

    A failure that seems unrelated to certificates is returned unchanged.
    """
    certificate = None if files is None else files.certificate_file
    if "CERTIFICATE_VERIFY_FAILED" in failure.message:
        advice = "If a private CA signed the server's certificate, pass ca_file to the client"
    elif failure.kind not in ("lost", "refused") and "ALERT" not in failure.message:
        return failure
    # Many servers reject a client by closing the connection, without giving a reason.
    elif certificate is None:
        advice = f"If the server requires a client certificate, {_PASS_CERTIFICATE}"
    else:
        advice = f"Check that the server accepts the client certificate {certificate}"
    return StreamFailure(failure.kind, f"{failure.message}. {advice}")

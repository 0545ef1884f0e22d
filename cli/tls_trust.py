"""The servers that commands trust, and explanations of failed TLS handshakes."""

import ssl
from pathlib import Path

from perdure.web.tls_files import load_authority

# Numbers of OpenSSL.
_WRONG_HOST = (62, 64)  # a name, an IP address
_EXPIRED = 10


def trusting(authority: Path | None) -> ssl.SSLContext:
    """Returns a context that trusts the system's authorities, and another one.

    Raises:
        InvalidConfiguration: the file can't be used.
    """
    context = ssl.create_default_context()
    if authority is not None:
        load_authority(context, authority)
    return context


def trusting_only(certificate: Path) -> ssl.SSLContext:
    """Returns a context for the one server that has this certificate, whatever its address is.

    Raises:
        InvalidConfiguration: the file can't be used.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the certificate needs no authority
    load_authority(context, certificate)
    return context


def explain_tls(error: ssl.SSLError) -> str:
    """Returns why a handshake failed, and the next step."""
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = error.verify_message
        if error.verify_code in _WRONG_HOST:
            return f"{reason}: use a host name that the certificate covers"
        if error.verify_code == _EXPIRED:
            return f"{reason}: renew the certificate"
        return (
            f"its certificate isn't trusted ({reason}). If it was signed by a private "
            "authority, pass the authority's certificate with --ca-file or PERDURE_CA_FILE"
        )
    if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return "the server doesn't use TLS: use http:// instead of https://"
    return f"TLS failed ({error.reason or error})"

"""TLS client contexts for commands, and error messages for failed handshakes."""

import ssl
from pathlib import Path

from perdure.web.tls_files import load_authority

# OpenSSL's certificate verification error codes.
_WRONG_HOST = (62, 64)  # host name mismatch, IP address mismatch
_EXPIRED = 10


def trusting(authority: Path | None) -> ssl.SSLContext:
    """Returns a context that trusts the system's CAs, plus an optional private CA.

    Raises:
        InvalidConfiguration: The CA file is unreadable or invalid.
    """
    context = ssl.create_default_context()
    if authority is not None:
        load_authority(context, authority)
    return context


def trusting_only(certificate: Path) -> ssl.SSLContext:
    """Returns a TLS client context that trusts only ``certificate``, regardless of host name.

    ``perdure doctor`` uses it to reach the local node, whose CA this machine may not trust.

    Raises:
        InvalidConfiguration: The certificate file is unreadable or invalid.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # trust it without its issuer
    load_authority(context, certificate)
    return context


def explain_tls(error: ssl.SSLError) -> str:
    """Returns a message that tells the user why a TLS handshake failed and how to fix it."""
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

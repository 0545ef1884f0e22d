"""A private certificate authority (CA) that issues TLS certificates for nodes."""

import datetime
from collections.abc import Sequence
from ipaddress import ip_address

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from perdure.core.http_urls import check_host

# Certificates are backdated so that they are valid immediately, even on a machine with a slow
# clock.
_BACKDATED = datetime.timedelta(days=1)
_AUTHORITY_DAYS = 3650


class Issued(msgspec.Struct, frozen=True):
    """A certificate and its private key, both in PEM form."""

    certificate: bytes
    key: bytes


def make_authority(now: datetime.datetime) -> Issued:
    """Creates a self-signed CA certificate that is valid for ten years."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name("perdure private authority")
    builder = _begin(name, name, key, now, _AUTHORITY_DAYS).add_extension(
        x509.BasicConstraints(ca=True, path_length=0), critical=True
    )
    return _sign(builder, key, key, is_authority=True)


def issue(authority: Issued, names: Sequence[str], now: datetime.datetime, days: int) -> Issued:
    """Issues a certificate for the given host names and IP addresses, signed by ``authority``.

    The certificate is valid for both server and client authentication.

    Raises:
        ValueError: The CA's certificate or key is unusable, or a name is invalid.
    """
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    issuer_key = serialization.load_pem_private_key(authority.key, None)
    if (
        not isinstance(issuer_key, ec.EllipticCurvePrivateKey)
        or issuer_key.public_key() != issuer.public_key()
    ):
        raise ValueError("the private key doesn't match the authority's certificate")
    key = ec.generate_private_key(ec.SECP256R1())
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    # The common name is fixed, because it is limited to 64 characters and clients verify the
    # subject alternative names instead.
    builder = (
        _begin(_name("perdure node"), issuer.subject, key, now, days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName(map(parse_name, names)), critical=False)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
    )
    return _sign(builder, key, issuer_key, is_authority=False)


def parse_name(text: str) -> x509.GeneralName:
    """Converts a host name or an IP address to a subject alternative name.

    Raises:
        ValueError: The text is neither a host name nor an IP address.
    """
    try:
        return x509.IPAddress(ip_address(text.strip("[]")))
    except ValueError:
        pass
    if ":" in text:
        raise ValueError(f"{text} contains a colon")
    check_host(text.removeprefix("*."))
    return x509.DNSName(text.encode("idna").decode())


def _begin(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    now: datetime.datetime,
    days: int,
) -> x509.CertificateBuilder:
    return x509.CertificateBuilder(
        issuer,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        now - _BACKDATED,
        now + datetime.timedelta(days=days),
    ).add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)


def _sign(
    builder: x509.CertificateBuilder,
    key: ec.EllipticCurvePrivateKey,
    issuer_key: ec.EllipticCurvePrivateKey,
    *,
    is_authority: bool,
) -> Issued:
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key())
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        encipher_only=False,
        decipher_only=False,
    )
    certificate = (
        builder.add_extension(usage, critical=True)
        .add_extension(identifier, critical=False)
        .sign(issuer_key, hashes.SHA256())
    )
    return Issued(
        certificate.public_bytes(serialization.Encoding.PEM),
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        ),
    )


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])

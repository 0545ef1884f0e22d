"""``perdure tls``: creates TLS certificates for nodes."""

import os
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

import click

from perdure.cli.admin_client import Document
from perdure.cli.options import CommandGroup
from perdure.cli.output import emit_facts, emit_json, print_message
from perdure.cli.private_file import write_private
from perdure.core.clock import SystemClock
from perdure.web.tls_files import read_file

if TYPE_CHECKING:  # imported only by the command that needs it
    from perdure.cli.security.private_authority import Issued

_AUTHORITY, _AUTHORITY_KEY = "authority.pem", "authority-key.pem"
_CERTIFICATE, _KEY = "certificate.pem", "key.pem"
_LOCAL = ("localhost", "127.0.0.1", "::1")
_PUBLIC = 0o644


@click.group(cls=CommandGroup)
def tls() -> None:
    """Create TLS certificates for nodes."""


@tls.command()
@click.option(
    "--names",
    required=True,
    multiple=True,
    help="Comma-separated host names and IP addresses that clients use to reach the node. "
    "localhost, 127.0.0.1 and ::1 are always included.",
)
@click.option(
    "--out",
    default="tls",
    show_default=True,
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory to write the files to.",
)
@click.option(
    "--days",
    default=365,
    show_default=True,
    type=click.IntRange(1, 3650),
    help="Number of days that the certificate is valid for.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
def create(names: Sequence[str], out: Path, days: int, as_json: bool) -> None:
    """Create a private certificate authority and a certificate for nodes.

    Clients need the authority's certificate in order to trust the nodes. If the directory already
    contains an authority, it is reused to sign a replacement certificate, so clients need no
    changes. Running nodes load the new certificate automatically.
    """
    from perdure.cli.security.private_authority import issue, parse_name

    wanted = [name.strip() for text in names for name in text.split(",") if name.strip()]
    if not wanted:
        raise click.UsageError("--names is empty (is a shell variable unset?)")
    known = list(dict.fromkeys([*wanted, *_LOCAL]))
    for name in known:
        try:
            parse_name(name)
        except (ValueError, UnicodeError) as error:
            raise click.UsageError(
                f"{name!r} is neither a host name nor an IP address: omit the scheme and port "
                f"({error})"
            ) from error
    now = datetime.fromtimestamp(SystemClock().now_ms() / 1000, UTC)
    authority, is_new = _open_authority(out, now)
    try:
        made = issue(authority, known, now, days)
    except ValueError as error:
        raise click.ClickException(f"the authority in {out} can't be used: {error}") from error
    if is_new:
        for file in (_CERTIFICATE, _KEY):
            if (out / file).exists():
                raise click.ClickException(f"{out / file} already exists: choose another --out")
        out.mkdir(parents=True, exist_ok=True)
        _write(out / _AUTHORITY_KEY, authority.key)
        _write(out / _AUTHORITY, authority.certificate, _PUBLIC)
    _write(out / _KEY, made.key)
    _write(out / _CERTIFICATE, made.certificate, _PUBLIC)
    document: Document = {
        "certificate": str(out / _CERTIFICATE),
        "key": str(out / _KEY),
        "authority": str(out / _AUTHORITY),
        "names": known,
        "expires_at": f"{now + timedelta(days=days):%Y-%m-%dT%H:%M:%SZ}",
    }
    if as_json:
        emit_json(document)
        return
    document["names"] = ", ".join(known)
    emit_facts([(name.replace("_", " "), value) for name, value in document.items()])
    print_message(
        "Set tls.certificate-file and tls.key-file on the nodes, and give clients the "
        f"authority's certificate (for perdure commands, --ca-file {out / _AUTHORITY}). Keep "
        f"{out / _AUTHORITY_KEY} secret: clients trust any certificate that it signs."
    )


def _open_authority(folder: Path, now: datetime) -> "tuple[Issued, bool]":
    """Loads the CA from ``folder``, or generates one without saving it if there is none.

    Returns ``(authority, is_new)``.
    """
    from perdure.cli.security.private_authority import Issued, make_authority

    certificate, key = folder / _AUTHORITY, folder / _AUTHORITY_KEY
    if certificate.exists() or key.exists():
        return Issued(read_file(certificate), read_file(key)), False
    return make_authority(now), True


def _write(file: Path, content: bytes, mode: int | None = None) -> None:
    """Writes a file atomically. Unless ``mode`` is given, only its owner can read it."""
    new = file.with_suffix(".new")
    new.unlink(missing_ok=True)
    write_private(new, content)
    if mode is not None:
        new.chmod(mode)
    os.replace(new, file)

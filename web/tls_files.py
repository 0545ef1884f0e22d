"""Loads TLS certificates, keys and CA certificates, and reloads them when their files change."""

import os
import ssl
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from perdure.core.errors import InvalidConfiguration
from perdure.core.structured_logging import logger
from perdure.core.text_files import read_bytes, read_utf8, to_utf8

log = logger("tls")

FileStamp = tuple[int, int, int]
"""A file's modification time, size and inode, which are used to detect changes."""

_ALPN = ["h2", "http/1.1"]


class CurrentContext:
    """Caches an ``SSLContext``, and rebuilds it when its certificates are rotated.

    ``make`` builds the context. ``version`` returns any value that changes when a rebuild is
    needed, such as the files' modification times. If the new files are unusable, the previous
    context remains in use.
    """

    def __init__(self, version: Callable[[], object], make: Callable[[], ssl.SSLContext]) -> None:
        self._version = version
        self._make = make
        self._made: tuple[ssl.SSLContext, object] | None = None
        self._fault: str | None = None

    def get(self) -> ssl.SSLContext:
        """Returns the TLS context, rebuilding it first if the version has changed.

        Raises:
            InvalidConfiguration: The TLS files can't be loaded, and no context is cached.
        """
        made = self._made
        try:
            version = self._version()
            if made is None or made[1] != version:
                # Build a new context, because a mismatched key would break the current one.
                made = self._made = self._make(), version
            self._fault = None
        except InvalidConfiguration as error:
            if made is None:
                raise
            if error.message != self._fault:
                self._fault = error.message
                log.error("tls.files.refused", reason=error.message)
        return made[0]


def certificate_of_server(
    certificate: Path, key: Path, client_authority: Path | None = None
) -> CurrentContext:
    """Returns a server-side TLS context that is reloaded when its certificate or key files change.

    If ``client_authority`` is given, clients may present a certificate signed by that CA.
    """
    files = [path for path in (certificate, key, client_authority) if path is not None]

    def make() -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        # Respect a stricter system policy.
        context.minimum_version = max(context.minimum_version, ssl.TLSVersion.TLSv1_2)
        # Renegotiation costs the server more than the client.
        context.options |= ssl.OP_NO_RENEGOTIATION
        context.set_alpn_protocols(_ALPN)
        load_pair(context, certificate, key)
        if client_authority is not None:
            load_authority(context, client_authority)
            context.verify_mode = ssl.CERT_OPTIONAL
        return context

    return CurrentContext(lambda: read_stamps(files), make)


def load_pair(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """Loads a certificate and its private key into a context.

    Raises:
        InvalidConfiguration: A file is unreadable or isn't PEM, or the key doesn't match.
    """
    try:
        with _open_pem(key, "PRIVATE KEY") as secret, _open_pem(certificate, "CERTIFICATE") as own:
            context.load_cert_chain(own, secret, password="")  # Never prompt for a password.
    except ssl.SSLError as failure:
        raise InvalidConfiguration(
            f"{certificate} can't be used with the key {key} ({failure.reason}): use the key that "
            "belongs to this certificate, without password protection"
        ) from failure


def load_authority(context: ssl.SSLContext, authority: Path) -> None:
    """Adds a CA certificate to the context's trust store.

    Raises:
        InvalidConfiguration: The file is unreadable or isn't PEM.
    """
    try:
        with _open_pem(authority, "CERTIFICATE") as trusted:
            context.load_verify_locations(trusted)
    except ssl.SSLError as failure:
        raise InvalidConfiguration(
            f"{authority} can't be used as a CA certificate ({failure.reason}): check that it is "
            "complete"
        ) from failure


def read_file(path: Path) -> bytes:
    """Reads a key, certificate or token file, and converts it to UTF-8.

    Raises:
        InvalidConfiguration: The file can't be read.
    """
    with explaining_failures(path):
        return read_utf8(path)


@contextmanager
def explaining_failures(path: Path) -> Iterator[None]:
    """Re-raises file read and decoding errors as ``InvalidConfiguration``."""
    try:
        yield
    except OSError as failure:
        raise _unreadable(path, failure) from failure
    except ValueError as failure:
        raise InvalidConfiguration(f"{path} {failure}") from failure


def read_stamps(paths: Iterable[Path]) -> tuple[FileStamp, ...]:
    """Returns each file's modification time, size and inode, for detecting changes to the files.

    Raises:
        InvalidConfiguration: A file is missing or inaccessible.
    """
    return tuple(map(_read_stamp, paths))


@contextmanager
def _open_pem(path: Path, section: str) -> Iterator[Path]:
    """Yields a path from which OpenSSL can read a PEM file.

    A file that isn't plain UTF-8 is converted to a temporary copy.

    Raises:
        InvalidConfiguration: The file is unreadable, or lacks the PEM section named ``section``.
    """
    with explaining_failures(path):
        original = read_bytes(path)
        content = to_utf8(original)
    if b"-----BEGIN" not in content or section.encode() not in content:
        raise InvalidConfiguration(
            f"{path} contains no {section.lower()} in PEM format: check that it is the right file"
        )
    if content == original:
        yield path
        return
    with _temporary_copy(content) as copy:
        yield copy


@contextmanager
def _temporary_copy(content: bytes) -> Iterator[Path]:
    """Yields the path of a private temporary file that contains ``content``.

    Where ``os.memfd_create`` is available, the file exists only in memory, which keeps private keys
    off the disk.
    """
    from tempfile import TemporaryDirectory, TemporaryFile

    if sys.platform == "win32":  # Windows has no /dev/fd.
        with TemporaryDirectory() as folder:
            path = Path(folder, "copy.pem")
            path.write_bytes(content)
            yield path
        return
    memfd_create = getattr(os, "memfd_create", None)
    with open(memfd_create("pem"), "w+b") if memfd_create else TemporaryFile() as copy:
        copy.write(content)
        copy.flush()
        copy.seek(0)
        yield Path(f"/dev/fd/{copy.fileno()}")


def _read_stamp(path: Path) -> FileStamp:
    try:
        status = path.stat()
    except OSError as failure:
        raise _unreadable(path, failure) from failure
    return status.st_mtime_ns, status.st_size, status.st_ino


def _unreadable(path: Path, failure: OSError) -> InvalidConfiguration:
    return InvalidConfiguration(
        f"can't read {path} ({failure.strerror}): check its path and permissions"
    )

"""Parses ``access.toml``, which configures authentication modes, API keys and identity rules.

The file contains digests of API keys, never the keys themselves. Its entries take precedence over
the settings made through the admin API, which are kept in the metadata store.
"""

import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import msgspec

from perdure.access.keys import parse_digest
from perdure.access.permissions import make_grant
from perdure.access.register import Access, ApiKey, AuthMode, KeyDigest, check_name
from perdure.access.rules import Issuer, Proxy, RuleText, check_issuer, read_rules
from perdure.core.errors import InvalidConfiguration, UnreadableConfiguration
from perdure.core.limits import ACCESS_FILE_BYTES_MAX
from perdure.core.text_files import explain_unreadable, read_text


class _AuthModes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    ingress: AuthMode = AuthMode.AUTO
    admin: AuthMode = AuthMode.AUTO


class _Key(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings of one API key, from a ``[keys.NAME]`` table."""

    # A key has several digests while it is being rotated.
    digest: str | list[str]
    role: str | None = None
    rights: list[str] = []
    services: list[str] = []
    handlers: list[str] = []
    keys: list[str] = []
    expires: datetime | None = None
    rate: Annotated[int, msgspec.Meta(ge=1)] | None = None
    at_once: Annotated[int, msgspec.Meta(ge=1)] | None = msgspec.field(default=None, name="at-once")


class _Issuer(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True, rename="kebab"
):
    """The settings of one trusted token issuer, from an ``[issuers.NAME]`` table."""

    url: str
    audience: str
    jwks_url: str | None = None
    authority_file: str | None = None
    token_file: str | None = None
    client_id: str | None = None
    client_secret_file: str | None = None
    scope: str = "openid profile email"
    rules: list[RuleText] = []


class _Certificates(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    rules: list[RuleText] = []


class _Proxy(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="kebab"):
    user_header: str = Proxy().user_header
    groups_header: str = Proxy().groups_header
    address_header: str = Proxy().address_header
    rules: list[RuleText] = []


class _File(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    doors: _AuthModes = _AuthModes()
    keys: dict[str, _Key] = {}
    issuers: dict[str, _Issuer] = {}
    certificates: _Certificates = _Certificates()
    proxy: _Proxy | None = None


class AccessFile:
    """Reads an access file and detects changes to it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        # The most recent valid content.
        self.content = b""
        # True if that content configures nothing.
        self.is_empty = False
        self._stamp: object = None

    def read_if_changed(self) -> Access | None:
        """Returns the parsed file, or None if it is unchanged since the last successful read.

        Raises:
            UnreadableConfiguration, InvalidConfiguration: The file can't be read or has an error.
        """
        try:
            stat = self.path.stat()
            stamp = stat.st_mtime_ns, stat.st_size, stat.st_ino
            if stamp == self._stamp:
                return None
            text = read_text(self.path, ACCESS_FILE_BYTES_MAX)
        except (OSError, ValueError) as error:
            raise UnreadableConfiguration(
                f"auth.access-file {self.path} {explain_unreadable(error)}"
            ) from error
        # Parse before storing the stamp, so that an invalid file raises on every call.
        access = parse_access(text, str(self.path))
        self._stamp, self.content = stamp, text.encode()
        self.is_empty = access == Access() and not tomllib.loads(text).get("doors")
        return access


@contextmanager
def _errors_of(part: str) -> Iterator[None]:
    """Converts ``ValueError`` to ``InvalidConfiguration``, prefixing the message with ``part``."""
    try:
        yield
    except ValueError as error:
        raise InvalidConfiguration(f"{part}: {error}") from error


def parse_access(text: str, name: str) -> Access:
    """Parses an access file. ``name`` identifies the file in error messages.

    Raises:
        InvalidConfiguration: The text is not valid TOML, or contains an invalid entry.
    """
    try:
        file = msgspec.convert(tomllib.loads(text), _File)
    except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise InvalidConfiguration(f"{name}: {error}") from error
    keys: dict[str, ApiKey] = {}
    for key, entry in file.keys.items():
        with _errors_of(f"{name}: key {key!r}"):
            keys[key] = _read_key(key, entry)
    issuers: dict[str, Issuer] = {}
    for issuer, described in file.issuers.items():
        with _errors_of(f"{name}: issuer {issuer!r}"):
            issuers[issuer] = _read_issuer(issuer, described)
    with _errors_of(f"{name}: certificates or proxy"):
        certificates = read_rules(file.certificates.rules)
        proxy = _read_proxy(file.proxy) if file.proxy is not None else None
    return Access(
        ingress=file.doors.ingress,
        admin=file.doors.admin,
        keys=keys,
        issuers=issuers,
        certificates=certificates,
        proxy=proxy,
    )


def _read_issuer(name: str, entry: _Issuer) -> Issuer:
    check_name(name)
    issuer = Issuer(
        url=entry.url,
        audience=entry.audience,
        jwks_url=entry.jwks_url,
        authority_file=entry.authority_file,
        token_file=entry.token_file,
        client_id=entry.client_id,
        client_secret_file=entry.client_secret_file,
        scope=entry.scope,
        rules=read_rules(entry.rules),
    )
    check_issuer(issuer)
    return issuer


def _read_proxy(entry: _Proxy) -> Proxy:
    return Proxy(
        user_header=entry.user_header.lower(),
        groups_header=entry.groups_header.lower(),
        address_header=entry.address_header.lower(),
        rules=read_rules(entry.rules),
    )


def _read_key(name: str, entry: _Key) -> ApiKey:
    check_name(name)
    digests = [entry.digest] if isinstance(entry.digest, str) else entry.digest
    if not digests:
        raise ValueError("digest: the list is empty, so nobody could authenticate with this key")
    return ApiKey(
        digests=tuple(
            KeyDigest(
                sha256=parse_digest(digest),
                start="",
                made_at_ms=0,
                expires_at_ms=_time_ms(entry.expires) if entry.expires is not None else None,
            )
            for digest in digests
        ),
        grant=make_grant(entry.role, entry.rights, entry.services, entry.handlers, entry.keys),
        made_by="access file",
        rate=entry.rate,
        at_once=entry.at_once,
    )


def _time_ms(moment: datetime) -> int:
    """Converts a datetime to Unix milliseconds, treating a naive datetime as UTC."""
    if moment.tzinfo is None:
        moment = moment.replace(tzinfo=UTC)
    return round(moment.timestamp() * 1000)

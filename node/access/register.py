"""The register ``access``: doors and API keys of a cluster, and its edits. Pure.

A key has a digest for each secret that is valid: two of them while it is rolled. Times are
milliseconds since the epoch.
"""

import re
from enum import StrEnum

import msgspec
from msgspec.structs import replace

from perdure.core.errors import BadRequest, Conflict, NotFound
from perdure.core.limits import API_KEY_EXPIRES_SOON_MS, API_KEY_NAME_MAX, API_KEYS_MAX
from perdure.node.access.permissions import Grant
from perdure.node.access.rules import Issuer, Proxy, Rule

# Secrets of one key that are valid at the same time, while it is rolled.
API_KEY_DIGESTS_MAX = 4


KEY = "access"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]*", re.ASCII)


class AuthMode(StrEnum):
    """State of a port: it serves callers without credentials, or it doesn't.

    ``AUTO``: open, but for the admin port of a node that listens on a network.
    """

    AUTO = "auto"
    OPEN = "open"
    CLOSED = "closed"


class Port(StrEnum):
    """A port that can ask for an API key. The register has doors for the first two."""

    INGRESS = "ingress"
    ADMIN = "admin"
    METRICS = "metrics"


class KeyDigest(msgspec.Struct, frozen=True, kw_only=True):
    """One secret of a key. ``start``: its first characters. ``expires_at_ms`` None: never."""

    sha256: bytes
    start: str
    made_at_ms: int
    expires_at_ms: int | None = None

    def is_valid(self, now_ms: int) -> bool:
        return self.expires_at_ms is None or now_ms < self.expires_at_ms


class ApiKey(msgspec.Struct, frozen=True, kw_only=True):
    """An API key. ``digests``: the newest one first. ``made_by``: the name of a caller.

    ``rate`` and ``at_once``: as ``Limits``.
    """

    digests: tuple[KeyDigest, ...]
    grant: Grant
    made_by: str
    rate: int | None = None
    at_once: int | None = None

    @property
    def newest(self) -> KeyDigest:
        return self.digests[0]


class Access(msgspec.Struct, frozen=True, kw_only=True):
    """The register's value. The defaults are those of a new cluster.

    ``issuers``, ``certificates`` and ``proxy`` identify callers without an API key.
    """

    ingress: AuthMode = AuthMode.AUTO
    admin: AuthMode = AuthMode.AUTO
    keys: dict[str, ApiKey] = {}
    issuers: dict[str, Issuer] = {}
    certificates: tuple[Rule, ...] = ()
    proxy: Proxy | None = None

    def auth_mode(self, port: Port) -> AuthMode:
        return self.ingress if port is Port.INGRESS else self.admin

    @property
    def has_identity_rules(self) -> bool:
        """True if callers can identify themselves with something else than an API key."""
        return bool(self.issuers or self.certificates or self.proxy)


LEGACY_ACCESS = Access(admin=AuthMode.OPEN)
"""Stands for the missing register of a cluster that an earlier release has made: an upgrade closes
no door."""


def expiring_keys(access: Access, now_ms: int) -> dict[str, int]:
    """Returns keys that expire soon, with the time that is left.

    Keys with a short lifetime are not among them: they are meant to end.
    """
    left_ms = {
        name: key.newest.expires_at_ms - now_ms
        for name, key in access.keys.items()
        if key.newest.expires_at_ms is not None
        and key.newest.expires_at_ms - key.newest.made_at_ms > API_KEY_EXPIRES_SOON_MS
    }
    return {name: left for name, left in left_ms.items() if 0 < left < API_KEY_EXPIRES_SOON_MS}


def overlay(register: Access, file: Access) -> Access:
    """Returns doors and keys of both. Those of the access file win."""
    return replace(
        register,
        ingress=file.ingress if file.ingress is not AuthMode.AUTO else register.ingress,
        admin=file.admin if file.admin is not AuthMode.AUTO else register.admin,
        keys={**register.keys, **file.keys},
        issuers={**register.issuers, **file.issuers},
        certificates=(*register.certificates, *file.certificates),
        proxy=file.proxy or register.proxy,
    )


def set_auth_mode(access: Access, port: Port, auth_mode: AuthMode) -> Access:
    """Returns the register with another state of a door."""
    return replace(access, **{port.value: auth_mode})


def add_key(access: Access, name: str, key: ApiKey) -> Access:
    """Returns the register with one more key.

    Raises:
        BadRequest, Conflict: the name is malformed, or taken; there are too many keys.
    """
    try:
        check_name(name)
    except ValueError as error:
        raise BadRequest(str(error)) from error
    if name in access.keys:
        raise Conflict(
            f"a key named {name} already exists: roll or remove it, or choose another name"
        )
    if len(access.keys) >= API_KEYS_MAX:
        raise Conflict(f"the limit of {API_KEYS_MAX} keys has been reached: remove unused ones")
    return replace(access, keys={**access.keys, name: key})


def check_name(name: str) -> None:
    """Checks the name of a key or an issuer.

    Raises:
        ValueError: it is empty, too long, or has other characters.
    """
    if len(name) > API_KEY_NAME_MAX or not _NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a valid name: use up to {API_KEY_NAME_MAX} characters from A-Z a-z "
            "0-9 _ . @ -, starting with a letter or digit"
        )


def roll_key(access: Access, name: str, digest: KeyDigest, overlap_ms: int) -> Access:
    """Returns the register with a new secret for a key.

    Former secrets stay valid for ``overlap_ms``, unless they expire before.

    Raises:
        NotFound, Conflict: there is no such key; too many of its secrets are still valid.
    """
    key, now_ms = find_key(access, name), digest.made_at_ms
    ends_at_ms = now_ms + overlap_ms
    former = [
        old_digest
        if not old_digest.is_valid(ends_at_ms)
        else replace(old_digest, expires_at_ms=ends_at_ms)
        for old_digest in key.digests
    ]
    digests = (digest, *(each for each in former if each.is_valid(now_ms)))
    if len(digests) > API_KEY_DIGESTS_MAX:
        raise Conflict(
            f"{len(digests) - 1} secrets of key {name} are still valid: wait until one expires, "
            "or roll the key without an overlap, which revokes them all"
        )
    return replace(access, keys={**access.keys, name: replace(key, digests=digests)})


def remove_key(access: Access, name: str) -> Access:
    """Returns the register without a key.

    Raises:
        NotFound: there is no such key.
    """
    find_key(access, name)
    return replace(access, keys={each: key for each, key in access.keys.items() if each != name})


def find_key(access: Access, name: str) -> ApiKey:
    """Returns a key by its name.

    Raises:
        NotFound: there is no such key.
    """
    if name not in access.keys:
        raise NotFound(f"there is no key {name!r}: list the keys with `perdure auth list`")
    return access.keys[name]

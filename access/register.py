"""A cluster's access settings, and the functions that edit them.

The settings cover authentication modes, API keys and the rules for identifying other callers. The
metadata store holds them as a single value, the ``access`` register.

Edits are pure functions, so they can be retried after a compare-and-set conflict. An API key has
one digest per valid secret, and therefore several during a rotation. Times are in milliseconds
since the epoch.
"""

import re
from enum import StrEnum

import msgspec
from msgspec.structs import replace

from perdure.access.permissions import Grant
from perdure.access.rules import Issuer, Proxy, Rule
from perdure.core.errors import BadRequest, Conflict, NotFound
from perdure.core.limits import API_KEY_EXPIRES_SOON_MS, API_KEY_NAME_MAX, API_KEYS_MAX

# The maximum number of secrets that a key can have during overlapping rotations.
API_KEY_DIGESTS_MAX = 4


KEY = "access"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]*", re.ASCII)


class AuthMode(StrEnum):
    """Whether a port requires authentication (``closed``) or not (``open``).

    With ``auto``, a port is open on a loopback address and closed on any other. The exception is
    the ingress of an installation from before release 0.14.0, which is open.
    """

    AUTO = "auto"
    OPEN = "open"
    CLOSED = "closed"


class Port(StrEnum):
    """A port that can require an API key.

    Authentication can be configured cluster-wide only for the ingress and admin ports.
    """

    INGRESS = "ingress"
    ADMIN = "admin"
    METRICS = "metrics"


class KeyDigest(msgspec.Struct, frozen=True, kw_only=True):
    """The stored form of an API key's secret: a SHA-256 digest plus metadata."""

    sha256: bytes
    # The secret's first characters, which help users recognize it.
    start: str
    made_at_ms: int
    # None if the secret never expires.
    expires_at_ms: int | None = None
    # See ``Grant.is_anonymous``. This is per secret, because whoever rotates a key receives one.
    is_anonymous: bool = False

    def is_valid(self, now_ms: int) -> bool:
        return self.expires_at_ms is None or now_ms < self.expires_at_ms


class ApiKey(msgspec.Struct, frozen=True, kw_only=True):
    """An API key's secrets, permissions and request limits."""

    # Newest first.
    digests: tuple[KeyDigest, ...]
    grant: Grant
    # The name of the caller that created the key.
    made_by: str
    # The maximum requests per second and concurrent requests, per node and port. None is unlimited.
    rate: int | None = None
    at_once: int | None = None

    @property
    def newest(self) -> KeyDigest:
        return self.digests[0]


class Access(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster's access settings: which ports require authentication, and who may use them.

    This is the value stored in the ``access`` register.
    """

    ingress: AuthMode = AuthMode.AUTO
    admin: AuthMode = AuthMode.AUTO
    keys: dict[str, ApiKey] = {}
    # The next three fields identify callers that have no API key.
    issuers: dict[str, Issuer] = {}
    certificates: tuple[Rule, ...] = ()
    proxy: Proxy | None = None
    # True if an open loopback ingress rejects other websites. Clusters from before release 0.8.0
    # may depend on such requests.
    refuses_cross_site: bool = False
    # True if ``auto`` closes an ingress on a network address. The callers of a cluster from before
    # release 0.14.0 may have no keys.
    closes_ingress: bool = False

    def auth_mode(self, port: Port) -> AuthMode:
        return self.ingress if port is Port.INGRESS else self.admin

    @property
    def has_identity_rules(self) -> bool:
        """True if callers can authenticate by some means other than an API key."""
        return bool(self.issuers or self.certificates or self.proxy)


LEGACY_ACCESS = Access(admin=AuthMode.OPEN)
"""The settings for a cluster that predates the ``access`` register.

The admin port is open, so that an upgrade doesn't lock out existing clients.
"""


def expiring_keys(access: Access, now_ms: int) -> dict[str, int]:
    """Returns the keys that expire soon, as a mapping from name to milliseconds remaining.

    Short-lived keys are omitted, because they are expected to expire.
    """
    left_ms = {
        name: key.newest.expires_at_ms - now_ms
        for name, key in access.keys.items()
        if key.newest.expires_at_ms is not None
        and key.newest.expires_at_ms - key.newest.made_at_ms > API_KEY_EXPIRES_SOON_MS
    }
    return {name: left for name, left in left_ms.items() if 0 < left < API_KEY_EXPIRES_SOON_MS}


def overlay(register: Access, file: Access) -> Access:
    """Merges the stored settings with those from the access file.

    The file takes precedence, except where it leaves a port's mode as ``auto``. Certificate rules
    from both sources apply.
    """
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
    """Returns a copy of ``access`` with a new authentication mode for ``port``."""
    return replace(access, **{port.value: auth_mode})


def add_key(access: Access, name: str, key: ApiKey) -> Access:
    """Returns a copy of ``access`` that includes a new API key.

    Raises:
        BadRequest: The name is invalid.
        Conflict: The name is taken, or there are too many keys.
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
    """Validates the name of a key or an issuer.

    Raises:
        ValueError: The name is empty, is too long or contains invalid characters.
    """
    if len(name) > API_KEY_NAME_MAX or not _NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a valid name: use up to {API_KEY_NAME_MAX} characters from A-Z a-z "
            "0-9 _ . @ -, starting with a letter or digit"
        )


def roll_key(access: Access, name: str, digest: KeyDigest, overlap_ms: int) -> Access:
    """Returns a copy in which a key has been rotated to a new secret.

    Previous secrets remain valid for ``overlap_ms``, unless they expire sooner.

    Raises:
        NotFound: There is no such key.
        Conflict: Too many of the key's secrets are still valid.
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
    """Returns a copy of ``access`` without the named API key.

    Raises:
        NotFound: There is no such key.
    """
    find_key(access, name)
    return replace(access, keys={each: key for each, key in access.keys.items() if each != name})


def find_key(access: Access, name: str) -> ApiKey:
    """Returns the API key with the given name.

    Raises:
        NotFound: There is no such key.
    """
    if name not in access.keys:
        raise NotFound(f"there is no key {name!r}: list the keys with `perdure auth list`")
    return access.keys[name]

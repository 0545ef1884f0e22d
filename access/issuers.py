"""Authenticates tokens from trusted issuers.

The issuers' public keys are fetched in the background and cached. A token can therefore usually be
verified before the request body arrives. A request waits only if its token uses an unknown key.
Such tokens trigger at most one fetch every 30 seconds. If an issuer is unreachable, its cached keys
remain usable for a day.
"""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from urllib.parse import quote

import msgspec

from perdure.access.caller import Caller
from perdure.access.evidence import TokenEvidence
from perdure.access.issuer_client import IssuerClient
from perdure.access.rules import Issuer, find_grants
from perdure.access.tokens import (
    Claims,
    KeySet,
    UnknownKey,
    UnverifiedToken,
    check_claims,
    check_token,
    is_older,
    read_unchecked,
)
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import CredentialsRefused, IssuerUnavailable, PerdureError, TooManyRequests
from perdure.core.limits import HELD_REQUEST_MS, ISSUER_TIMEOUT_MS
from perdure.core.structured_logging import logger

log = logger("access")

# Verified tokens are cached by digest, because checking a signature takes 0.4 ms.
TOKENS_REMEMBERED_MS = 5 * 60_000
TOKENS_REMEMBERED = 10_000
# These limit signature checks to a tenth of a core, and stop one client from using them all up.
TOKEN_CHECKS_PER_SECOND = 200
TOKEN_CHECKS_PER_ADDRESS = 50
# The normal refresh interval for keys, and the shorter one after a failure or an unknown key.
ISSUER_KEYS_FRESH_MS = 3_600_000
ISSUER_RETRY_MS = 30_000
# How long cached keys remain usable while their issuer is unreachable.
ISSUER_KEYS_USED_MS = 24 * 3_600_000


_NAME_SAFE = "/:|@+=,~ "  # in addition to letters, digits and _.-


class IssuerStatus(msgspec.Struct, frozen=True):
    """An issuer's status: how many public keys are cached, and any error from the last fetch."""

    name: str
    url: str
    key_count: int
    failure: str | None


def caller_name(issuer: str, subject: str) -> str:
    """Returns the caller name for a token's subject, in the form ``oidc/ISSUER/SUBJECT``."""
    return f"oidc/{issuer}/{quote(subject, safe=_NAME_SAFE)}"


class _Source:
    """One issuer's cached public keys and fetch status. Times are monotonic, in seconds."""

    def __init__(self, name: str, issuer: Issuer) -> None:
        self.name = name
        self.issuer = issuer
        self.keys: KeySet | None = None
        self.fetched_at = 0.0
        self.tried_at: float | None = None
        self.failure: str | None = None
        self.is_wanted = True  # refresh early, because a token needs a key that isn't cached
        self.fetch: asyncio.Future[None] | None = None  # resolved when the pending fetch ends

    def due_in(self, now: float) -> float:
        """Returns the seconds left until the issuer's public keys should be fetched.

        The result is negative if the fetch is overdue.
        """
        if self.tried_at is None:
            return 0.0
        is_soon = self.is_wanted or self.failure is not None
        pause_ms = ISSUER_RETRY_MS if is_soon else ISSUER_KEYS_FRESH_MS
        return self.tried_at + pause_ms / 1000 - now

    def has_key(self, unchecked: UnverifiedToken, now: float) -> bool:
        """Returns whether the token's signing key is cached and has not expired."""
        if self.keys is None or (now - self.fetched_at) * 1000 >= ISSUER_KEYS_USED_MS:
            return False
        try:
            self.keys.find(unchecked.key_id, unchecked.algorithm)
        except (UnknownKey, CredentialsRefused):
            return False
        return True


class Issuers:
    """Authenticates callers by JSON Web Tokens from trusted issuers.

    ``run`` must be running as a background task, because it fetches the issuers' public keys.
    """

    def __init__(self, clock: Clock, entropy: Entropy) -> None:
        self._clock = clock
        self._entropy = entropy
        self._sources = list[_Source]()
        # Maps a verified token's digest to its caller and the cache entry's expiry time.
        self._known: OrderedDict[bytes, tuple[Caller, int]] = OrderedDict()
        self._second, self._checks = 0, Counter[str]()  # signature checks this second, by address
        self._changed = asyncio.Event()

    def replace(self, issuers: Mapping[str, Issuer]) -> None:
        """Replaces the trusted issuers and their access rules.

        The cache of verified tokens is cleared. An issuer keeps its cached public keys if its URLs
        are unchanged.
        """
        before = {(each.issuer.url, each.issuer.jwks_url): each for each in self._sources}
        self._sources = [_Source(name, issuer) for name, issuer in issuers.items()]
        for source in self._sources:
            former = before.get((source.issuer.url, source.issuer.jwks_url))
            if former is not None:
                source.keys, source.fetched_at = former.keys, former.fetched_at
        self._known.clear()
        self._changed.set()

    def status(self) -> list[IssuerStatus]:
        return [
            IssuerStatus(source.name, source.issuer.url, len(source.keys or ()), source.failure)
            for source in self._sources
        ]

    # --- Tokens -----------------------------------------------------------------------------------

    def find_fetch(self, token: str) -> asyncio.Future[None] | None:
        """Requests the issuer's public keys if the token's signing key isn't cached.

        Returns a future that completes when the fetch succeeds or fails. Returns None if there is
        nothing to wait for:

        - The token or its signing key is already cached.
        - The token is malformed, or comes from an unknown issuer.
        - The previous fetch was too recent to start another.
        """
        if sha256(token.encode()).digest() in self._known:
            return None
        try:
            unchecked = read_unchecked(token)
        except CredentialsRefused:
            return None
        now = self._clock.monotonic()
        sources = [each for each in self._sources if each.issuer.url == unchecked.issuer]
        if any(each.has_key(unchecked, now) for each in sources):
            return None
        for source in sources:
            source.is_wanted = True
            if source.fetch is None and source.due_in(now) <= 0:
                source.fetch = asyncio.get_running_loop().create_future()
                self._changed.set()
            if source.fetch is not None:
                return source.fetch
        return None

    def identify(self, token: str, address: str = "") -> Caller:
        """Verifies a token and returns the caller that it identifies.

        The result is cached. Tokens that aren't in the cache count against a rate limit for the
        client's ``address``, and against an overall limit.

        Raises:
            CredentialsRefused: The token is invalid, or its issuer is not trusted.
            NoRuleFits: The token is valid, but no rule matches its claims.
            IssuerUnavailable: The signing key has not been fetched yet.
            TooManyRequests: Too many new tokens arrived within one second.
        """
        digest, now_ms = sha256(token.encode()).digest(), self._clock.now_ms()
        known = self._known.get(digest)
        if known is not None and now_ms < known[1]:
            return known[0]
        unchecked = read_unchecked(token)
        name, issuer, claims = self._check(token, unchecked, address)
        caller = _make_caller(
            issuer, TokenEvidence(name, unchecked.algorithm, unchecked.key_id, claims)
        )
        until_ms = min(now_ms + TOKENS_REMEMBERED_MS, int(claims["exp"] * 1000))
        self._known[digest] = caller, until_ms
        if len(self._known) > TOKENS_REMEMBERED:
            self._known.popitem(last=False)
        return caller

    def recheck(self, token: TokenEvidence) -> Caller:
        """Returns the caller for a token whose signature was verified earlier.

        Raises:
            CredentialsRefused: The token has expired, or its issuer or signing key was withdrawn.
            NoRuleFits: No rule matches its claims any more.
        """
        source = next((each for each in self._sources if each.name == token.issuer_name), None)
        if source is None:
            raise CredentialsRefused("the issuer of this token is no longer trusted")
        issuer = source.issuer
        check_claims(token.claims, issuer.url, issuer.audience, self._clock.now_ms() / 1000)
        if source.keys is not None:
            try:
                source.keys.find(token.key_id, token.algorithm)
            except UnknownKey:
                raise CredentialsRefused(
                    f"issuer {source.name} no longer publishes the key that signed this token"
                ) from None
        return _make_caller(issuer, token)

    async def wait_for_key(self, token: str) -> None:
        """Waits for the token's signing key to be fetched from the issuer.

        Gives up after ``HELD_REQUEST_MS``. Returns immediately if the key is already cached, or if
        no fetch can be started.
        """
        fetch = self.find_fetch(token)
        if fetch is not None:
            await asyncio.wait((fetch,), timeout=HELD_REQUEST_MS / 1000)

    def _check(
        self, token: str, unchecked: UnverifiedToken, address: str
    ) -> tuple[str, Issuer, Claims]:
        """Verifies a token, and returns the issuer's name, the issuer and the claims."""
        sources = [each for each in self._sources if each.issuer.url == unchecked.issuer]
        if not sources:
            raise CredentialsRefused("the issuer of this token is not trusted here")
        self._count_check(address)
        rejection: CredentialsRefused | None = None
        for source in sources:  # an issuer may be configured once per audience
            claims = self._check_signature(token, source)
            try:
                check_claims(
                    claims, source.issuer.url, source.issuer.audience, self._clock.now_ms() / 1000
                )
            except CredentialsRefused as error:
                rejection = error
            else:
                return source.name, source.issuer, claims
        assert rejection is not None
        raise rejection

    def _check_signature(self, token: str, source: _Source) -> Claims:
        age_ms = (self._clock.monotonic() - source.fetched_at) * 1000
        if source.keys is not None and age_ms < ISSUER_KEYS_USED_MS:
            unchecked = read_unchecked(token)
            try:
                return check_token(token, unchecked, source.keys)
            except UnknownKey:
                # If the token predates the last fetch, fetching again won't find its key.
                if is_older(unchecked, (self._clock.now_ms() - age_ms) / 1000):
                    raise CredentialsRefused(
                        f"issuer {source.name} doesn't publish the key that signed this token: "
                        "get a new token"
                    ) from None
        source.is_wanted = True
        self._changed.set()
        reason = source.failure or "the node is fetching them now"
        raise IssuerUnavailable(
            f"the key that signed this token is not among the known keys of issuer {source.name}: "
            f"{reason}"
        )

    def _count_check(self, address: str) -> None:
        """Enforces the per-client and overall rate limits on signature checks."""
        second = self._clock.now_ms() // 1000
        if second != self._second:
            self._second = second
            self._checks.clear()
        is_much = self._checks[address] >= TOKEN_CHECKS_PER_ADDRESS
        if is_much or self._checks.total() >= TOKEN_CHECKS_PER_SECOND:
            raise TooManyRequests("too many new tokens within a second: retry shortly")
        self._checks[address] += 1

    def check_sign_in(self, name: str, token: str, nonce: str) -> Claims:
        """Verifies the ID token from a browser sign-in, and returns the token's claims.

        Raises:
            CredentialsRefused: The token is invalid, or belongs to another sign-in.
            IssuerUnavailable: The issuer's public keys haven't been fetched yet.
        """
        source = next(each for each in self._sources if each.name == name)
        claims = self._check_signature(token, source)
        audience, now_s = source.issuer.client_id or "", self._clock.now_ms() / 1000
        check_claims(claims, source.issuer.url, audience, now_s)
        if claims.get("nonce") != nonce:
            raise CredentialsRefused("this token is for another sign-in")
        return claims

    # --- Keys -------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Fetches the issuers' public keys and keeps them up to date, until cancelled."""
        while True:
            self._changed.clear()
            now = self._clock.monotonic()
            due = [source for source in self._sources if source.due_in(now) <= 0]
            await asyncio.gather(*map(self._refresh, due))
            now = self._clock.monotonic()
            pauses = [source.due_in(now) for source in self._sources]
            with suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, min(pauses)) if pauses else None):
                    await self._changed.wait()

    async def _refresh(self, source: _Source) -> None:
        source.is_wanted = False
        source.tried_at = self._clock.monotonic()
        fetch = source.fetch = source.fetch or asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(ISSUER_TIMEOUT_MS / 1000):
                with IssuerClient(source.issuer, self._entropy) as client:
                    source.keys = await client.fetch_keys()
        except (PerdureError, OSError, ValueError) as error:
            if source.failure is None:
                log.warning("access.issuer.unavailable", issuer=source.name, reason=error)
            source.failure = str(error) or "the request timed out"
        else:
            source.failure, source.fetched_at = None, source.tried_at
        finally:
            source.fetch = None
            fetch.set_result(None)


def _make_caller(issuer: Issuer, token: TokenEvidence) -> Caller:
    name = caller_name(token.issuer_name, str(token.claims.get("sub", "")))
    return Caller(name, find_grants(issuer.rules, token.claims, name), evidence=token)

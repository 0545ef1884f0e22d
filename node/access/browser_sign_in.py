"""Sign-in of a browser at an issuer: OpenID Connect with a code and PKCE. Pure.

Nothing is stored on the node, so that any node of a cluster can end what another one has begun. A
signed cookie has the state of an attempt, and another one the user, once it has ended.
"""

from base64 import b64encode, urlsafe_b64encode
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Any
from urllib.parse import quote_plus, urlencode, urlsplit

import msgspec

from perdure.core.entropy import Entropy
from perdure.core.errors import BadRequest, CredentialsRefused
from perdure.node.access.rules import Claims, Issuer, Rule, has_claim
from perdure.web.codec_interface import Headers

# What a cookie keeps of a user. Browsers refuse cookies of more than 4 KiB.
SIGNED_IN_BYTES_MAX = 2_500


CALLBACK = "/perdure/sign-in/callback"
_PAGES = "/ui/"
_SECRET_BITS = 256


class Attempt(msgspec.Struct, frozen=True):
    """A sign-in that has begun. ``page``: where the browser goes at its end."""

    issuer: str
    state: str
    nonce: str
    verifier: str
    page: str

    @property
    def redirect_uri(self) -> str:
        """The address at which the issuer sends the browser back."""
        return self.page[: self.page.index(_PAGES)] + CALLBACK


class SignedIn(msgspec.Struct, frozen=True):
    """A user after the sign-in, with the claims that rules look at."""

    issuer: str
    subject: str
    claims: dict[str, Any]


def begin(issuer: str, page: str, origin: str, entropy: Entropy) -> Attempt:
    """Returns a new attempt.

    Raises:
        BadRequest: ``page`` isn't one of the web UI at the origin of the request.
    """
    parts = urlsplit(page)
    if f"{parts.scheme}://{parts.netloc}" != origin or _PAGES not in parts.path:
        raise BadRequest("`page` must be the URL of the web UI page that sends this request")
    state, nonce, verifier = (f"{entropy.bits(_SECRET_BITS):064x}" for _ in range(3))
    return Attempt(issuer, state, nonce, verifier, page)


def authorization_url(endpoint: str, issuer: Issuer, attempt: Attempt) -> str:
    """Returns the address at which the user signs in."""
    digest = sha256(attempt.verifier.encode()).digest()
    query = {
        "response_type": "code",
        "client_id": issuer.client_id or "",
        "redirect_uri": attempt.redirect_uri,
        "scope": issuer.scope,
        "state": attempt.state,
        "nonce": attempt.nonce,
        "code_challenge": urlsafe_b64encode(digest).rstrip(b"=").decode(),
        "code_challenge_method": "S256",
    }
    return f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(query)}"


def redemption(attempt: Attempt, code: str) -> dict[str, str]:
    """Returns the form that exchanges the code for tokens. ``authenticate`` has the rest."""
    return {
        "grant_type": "authorization_code",
        "code": code,
        "redirect_uri": attempt.redirect_uri,
        "code_verifier": attempt.verifier,
    }


def authenticate(
    client_id: str, secret: str | None, methods: object
) -> tuple[dict[str, str], Headers]:
    """Returns the fields and headers with which a client authenticates itself at an issuer.

    ``methods``: those of its discovery document. Without any, the secret comes by HTTP Basic.
    """
    if secret is None:
        return {"client_id": client_id}, []
    if isinstance(methods, list) and "client_secret_post" in methods:
        return {"client_id": client_id, "client_secret": secret}, []
    pair = f"{quote_plus(client_id)}:{quote_plus(secret)}"
    return {}, [(b"authorization", b"Basic " + b64encode(pair.encode()))]


def remember(issuer: str, rules: Sequence[Rule], claims: Claims) -> bytes:
    """Returns what the cookie keeps of a user: the claims that rules name.

    A claim may have hundreds of groups. If a cookie can't have them all, it keeps those in rules.

    Raises:
        CredentialsRefused: a cookie can't have so much.
    """
    named = {name: claims[name] for rule in rules for name in rule.when if name in claims}
    for kept in (named, _needed(rules, claims)):
        content = msgspec.json.encode(SignedIn(issuer, str(claims.get("sub", "")), kept))
        if len(content) <= SIGNED_IN_BYTES_MAX:
            return content
    raise CredentialsRefused("the claims used by the rules are too large to store in a cookie")


def _needed(rules: Iterable[Rule], claims: Claims) -> dict[str, Any]:
    kept: dict[str, Any] = {}
    for rule in rules:
        for name, expected in rule.when.items():
            if not has_claim(claims, name, expected):
                continue
            if isinstance(expected, dict):
                kept[name] = claims[name]
            else:
                kept.setdefault(name, []).append(expected)
    return kept

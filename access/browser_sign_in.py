"""Signs browser users in through OpenID Connect.

Sign-in uses the authorization code flow with PKCE. One signed cookie holds the state of a pending
sign-in, and a second one identifies the user afterwards. Nodes store nothing, so a sign-in can
start on one node and finish on another.
"""

from base64 import b64encode, urlsafe_b64encode
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Any
from urllib.parse import quote_plus, urlencode, urlsplit

import msgspec

from perdure.access.rules import Claims, Issuer, Rule, has_claim
from perdure.core.entropy import Entropy
from perdure.core.errors import BadRequest, CredentialsRefused
from perdure.web.codec_interface import Headers

# The maximum size of the user record in a cookie. Browsers reject cookies larger than 4 KiB.
SIGNED_IN_BYTES_MAX = 2_500


CALLBACK = "/perdure/sign-in/callback"
_PAGES = "/ui/"
_SECRET_BITS = 256


class Attempt(msgspec.Struct, frozen=True):
    """The state of a sign-in in progress."""

    issuer: str
    state: str
    nonce: str
    verifier: str
    # The URL to return to after signing in.
    page: str

    @property
    def redirect_uri(self) -> str:
        """The callback URL to which the issuer redirects the browser."""
        return self.page[: self.page.index(_PAGES)] + CALLBACK


class SignedIn(msgspec.Struct, frozen=True):
    """The user's identity, as stored in a session cookie.

    ``claims`` holds the token claims needed to evaluate the access rules.
    """

    issuer: str
    subject: str
    claims: dict[str, Any]


def begin(issuer: str, page: str, origin: str, entropy: Entropy) -> Attempt:
    """Starts a sign-in with a random state, nonce and PKCE verifier.

    Raises:
        BadRequest: ``page`` is not a web UI page on the request's origin.
    """
    parts = urlsplit(page)
    if f"{parts.scheme}://{parts.netloc}" != origin or _PAGES not in parts.path:
        raise BadRequest("`page` must be the URL of the web UI page that sends this request")
    state, nonce, verifier = (f"{entropy.bits(_SECRET_BITS):064x}" for _ in range(3))
    return Attempt(issuer, state, nonce, verifier, page)


def authorization_url(endpoint: str, issuer: Issuer, attempt: Attempt) -> str:
    """Returns the URL of the issuer's sign-in page for this attempt."""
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
    """Returns the form fields for exchanging an OAuth authorization code for tokens.

    The client's credentials aren't included. They come from the ``authenticate`` function.
    """
    return {
        "grant_type": "authorization_code",
        "code": code,
        "redirect_uri": attempt.redirect_uri,
        "code_verifier": attempt.verifier,
    }


def authenticate(
    client_id: str, secret: str | None, methods: object
) -> tuple[dict[str, str], Headers]:
    """Returns the form fields and headers that authenticate the client to the issuer.

    ``methods`` lists the authentication methods that the issuer advertises. If the list includes
    ``client_secret_post``, the secret is sent in the form. Otherwise, HTTP Basic authentication is
    used. A client without a secret sends only its ID.
    """
    if secret is None:
        return {"client_id": client_id}, []
    if isinstance(methods, list) and "client_secret_post" in methods:
        return {"client_id": client_id, "client_secret": secret}, []
    pair = f"{quote_plus(client_id)}:{quote_plus(secret)}"
    return {}, [(b"authorization", b"Basic " + b64encode(pair.encode()))]


def remember(issuer: str, rules: Sequence[Rule], claims: Claims) -> bytes:
    """Encodes a user's identity for the session cookie.

    Only the claims used by ``rules`` are stored. Even these may not fit, because one claim can list
    hundreds of groups. In that case, only the values that match a rule are stored.

    Raises:
        CredentialsRefused: The claims are still too large for a cookie.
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

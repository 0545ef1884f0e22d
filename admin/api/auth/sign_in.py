"""Single sign-on for the web UI, using the OpenID Connect authorization code flow.

The page requests an authorization URL and redirects the browser to it. The issuer redirects back
with a code, which this node exchanges for a token. The token never reaches the browser.
"""

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

import msgspec

from perdure.access.browser_sign_in import (
    CALLBACK,
    Attempt,
    authenticate,
    authorization_url,
    begin,
    redemption,
    remember,
)
from perdure.access.issuer_client import IssuerClient
from perdure.access.permissions import PublicAccess
from perdure.access.rules import Issuer, find_grants
from perdure.access.sessions import (
    SIGN_IN_COOKIE,
    cookie_header,
    find_cookie,
    read,
    sign,
    sign_in_cookie,
    sign_in_cookie_header,
)
from perdure.admin.api.auth.session import is_secure, note_rejection, note_sign_in
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.parameters import text
from perdure.admin.api.http.requests import Request, Response, json_response
from perdure.core.errors import (
    BadRequest,
    CredentialsRefused,
    IssuerUnavailable,
    NotFound,
    PerdureError,
)
from perdure.core.limits import ISSUER_TIMEOUT_MS, SIGN_IN_MS
from perdure.web.tls_files import read_file

T = TypeVar("T")

CODE = text("code", "The authorization code, which is exchanged for a token.")
STATE = text("state", "The state value that identifies the sign-in attempt.")
ERROR = text("error", "The issuer's error code, if it rejected the user.")
ERROR_DESCRIPTION = text("error_description", "A description of the error.")
_AT = "/perdure/sign-in"
_SEE_OTHER = 303
_START = "../../ui/"
"""The web UI's URL, relative to the callback URL."""
ROUTES = Routes("node")


class SignInIssuers(msgspec.Struct):
    """The names of the issuers that web UI users can sign in with."""

    issuers: list[str]


class SignInAttempt(msgspec.Struct):
    """A request to start single sign-on with `issuer`. `page` is the URL to return to."""

    issuer: str
    page: str


class SignInAddress(msgspec.Struct):
    """The issuer's authorization URL, where the user signs in."""

    url: str


@ROUTES.add("GET", _AT, permission=PublicAccess.FREE)
async def get_issuers(context: Context, request: Request) -> SignInIssuers:
    """List the issuers that web UI users can sign in with."""
    return SignInIssuers(sorted(_issuers(context)))


@ROUTES.add(
    "POST",
    _AT,
    permission=PublicAccess.FREE,
    body=SignInAttempt,
    returns=SignInAddress,
    errors=(400, 403, 404, 415, 422, 503),
)
async def begin_sign_in(context: Context, request: Request) -> Response:
    """Start signing in with an issuer. Redirect the browser to the URL in the response.

    The response sets a cookie that the callback requires.
    """
    body = request.json(SignInAttempt)
    issuer = _find(context, body.issuer)
    origin = next((value for name, value in request.headers if name == b"origin"), b"")
    attempt = begin(body.issuer, body.page, origin.decode("latin-1"), context.entropy)
    await context.authenticators.store.renew_sessions(context.entropy, context.clock.now_ms())
    with IssuerClient(issuer, context.entropy) as client:
        document = await _await_issuer(body.issuer, client.discover())
    url = authorization_url(str(document.get("authorization_endpoint")), issuer, attempt)
    value = sign(
        msgspec.json.encode(attempt),
        context.authenticators.store.sessions,
        context.clock.now_ms() + SIGN_IN_MS,
        SIGN_IN_COOKIE,
    )
    cookie = sign_in_cookie_header(attempt.state, value, is_secure=is_secure(request))
    return json_response(200, SignInAddress(url), cookie)


@ROUTES.add(
    "GET",
    CALLBACK,
    permission=PublicAccess.FREE,
    query=(CODE, STATE, ERROR, ERROR_DESCRIPTION),
    status=303,
    meaning="The response sets the session cookie.",
)
async def end_sign_in(context: Context, request: Request) -> Response:
    """Complete the sign-in when the browser returns from the issuer.

    The response sets the session cookie and redirects to the original page. If the sign-in was
    rejected, it redirects to the sign-in page with the reason.
    """
    page, ended = _START, list[tuple[bytes, bytes]]()
    try:
        attempt = _read_attempt(context, request)
        page, ended = attempt.page.partition("#")[0], [_forget(attempt)]
        return await _redeem(context, request, attempt)
    except PerdureError as error:
        note_rejection(context, request, error)
        location = f"{page}#refused={quote(error.message)}"
        return Response(_SEE_OTHER, [(b"location", location.encode()), *ended])


async def _redeem(context: Context, request: Request, attempt: Attempt) -> Response:
    """Exchanges the authorization code for an ID token, and signs the user in."""
    if (rejection := request.get(ERROR)) is not None:
        reason = request.get(ERROR_DESCRIPTION) or rejection
        raise CredentialsRefused(f"{attempt.issuer} rejected the sign-in: {reason}")
    code = request.get(CODE)
    if code is None:
        raise BadRequest("the URL contains no authorization code: sign in again")
    issuer = _find(context, attempt.issuer)
    secret = None
    if issuer.client_secret_file is not None:
        secret = read_file(Path(issuer.client_secret_file)).decode().strip()
    with IssuerClient(issuer, context.entropy) as client:
        document = await _await_issuer(attempt.issuer, client.discover())
        methods = document.get("token_endpoint_auth_methods_supported")
        fields, credentials = authenticate(issuer.client_id or "", secret, methods)
        form = {**redemption(attempt, code), **fields}
        redeemed = client.redeem(str(document["token_endpoint"]), form, credentials)
        tokens = await _await_issuer(attempt.issuer, redeemed)
    issuers, token = context.authenticators.issuers, str(tokens.get("id_token"))
    assert issuers is not None
    await issuers.wait_for_key(token)
    claims = issuers.check_sign_in(attempt.issuer, token, attempt.nonce)
    who = f"oidc/{attempt.issuer}/{claims.get('sub')}"
    find_grants(issuer.rules, claims, who)
    value = context.authenticators.admin.sign_in_user(
        remember(attempt.issuer, issuer.rules, claims)
    )
    is_https = attempt.page.startswith("https:")
    headers = [
        (b"location", attempt.page.encode()),
        cookie_header(context.authenticators.store.sessions.cookie, value, is_secure=is_https),
        _forget(attempt),
    ]
    note_sign_in(context, request, who, _SEE_OTHER)
    return Response(_SEE_OTHER, headers)


def _issuers(context: Context) -> dict[str, Issuer]:
    known = context.authenticators.store.table.access.issuers
    return {name: issuer for name, issuer in known.items() if issuer.client_id is not None}


def _find(context: Context, name: str) -> Issuer:
    issuer = _issuers(context).get(name)
    if issuer is None:
        raise NotFound(f"there is no issuer {name!r} with a client id")
    return issuer


def _read_attempt(context: Context, request: Request) -> Attempt:
    """Reads the sign-in attempt from the request's signed cookie.

    Raises:
        CredentialsRefused: The attempt has expired, or wasn't started in this browser.
    """
    state = request.get(STATE) or ""
    value = find_cookie(request.headers, sign_in_cookie(state))
    sessions, now_ms = context.authenticators.store.sessions, context.clock.now_ms()
    content = read(value, sessions, now_ms, SIGN_IN_COOKIE) if value is not None else None
    attempt = msgspec.json.decode(content, type=Attempt) if content is not None else None
    if attempt is None or attempt.state != state:
        raise CredentialsRefused(
            "this sign-in has expired or was not started in this browser: sign in again"
        )
    return attempt


def _forget(attempt: Attempt) -> tuple[bytes, bytes]:
    """Returns a ``Set-Cookie`` header that deletes the cookie for a finished sign-in attempt."""
    is_https = attempt.page.startswith("https:")
    return sign_in_cookie_header(attempt.state, "", is_secure=is_https)


async def _await_issuer(name: str, call: Coroutine[Any, Any, T]) -> T:
    """Awaits a request to an issuer, converting failures and timeouts to IssuerUnavailable."""
    try:
        async with asyncio.timeout(ISSUER_TIMEOUT_MS / 1000):
            return await call
    except (OSError, ValueError) as error:
        reason = str(error) or "it did not respond in time"
        raise IssuerUnavailable(f"sign-in with issuer {name} is unavailable: {reason}") from error

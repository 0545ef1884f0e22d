"""Endpoints for web UI sessions: signing in and out, the user's permissions, and UI settings."""

from importlib.util import find_spec
from typing import Literal
from urllib.parse import urlsplit

import msgspec
from msgspec import UNSET

import perdure
from perdure.access.audit import REJECTED, AuditedRequest
from perdure.access.authenticator import NEEDS_TLS
from perdure.access.caller import ANONYMOUS
from perdure.access.permissions import Permission, PublicAccess
from perdure.access.sessions import cookie_header, end_session, find_sessions
from perdure.admin.api.cluster.cluster_json import Problem, problem_json
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import Count, Given, Time, format_time, given
from perdure.admin.api.http.request_recorder import REJECTIONS
from perdure.admin.api.http.requests import Request, Response, error_response
from perdure.admin.problems.problem_types import Severity
from perdure.admin.problems.problems import problems
from perdure.core.errors import (
    CredentialsNeedTls,
    CredentialsRefused,
    CrossSiteRequest,
    PerdureError,
)
from perdure.engine.commands.apply_version import SINGLE_SIGN_OUTS
from perdure.node.config.enums import UiMode
from perdure.node.config.values import Address

Shown = Literal["invocations", "state", "payloads", "deployments", "cluster"]
_NEEDED: dict[Shown, Permission] = {
    "invocations": Permission.ACT,
    "state": Permission.EDIT,
    "payloads": Permission.READ,
    "deployments": Permission.DEPLOY,
    "cluster": Permission.RUN,
}
_AT = "/perdure/session"
_SIGNED_IN = 204
_SQL_LIBRARY = "datafusion"
ROUTES = Routes("node")


class ExternalLink(msgspec.Struct):
    """A web UI link to an external tool. The UI fills in any `{placeholders}` in `url`."""

    name: str
    url: str


class Features(msgspec.Struct):
    """The optional features that are installed."""

    sql: bool


class Session(msgspec.Struct, kw_only=True):
    """The node's details, the user's permissions and the web UI settings.

    - `rights` describes what the user can change, and whether payloads are visible.
    - `may_inspect` is true if the user has the `inspect` permission for at least some invocations.
    - `is_limited` is true if the user can see only some services, handlers or objects.
    - `is_local` is true if the admin port listens only on localhost.
    - `is_closed` is true if the admin port requires an API key.
    - `user` is the caller's name.
    - `has_cookie` is true if the user has signed in with a browser.
    - `node_time` is the current time on the node's clock, which all responses use.
    - `problem` is the most severe problem that prevents the cluster from working.
    """

    version: str
    node_name: str
    cluster_name: str
    role: Literal["viewer", "admin"]
    rights: list[Shown]
    may_inspect: bool
    is_limited: bool
    mode: Literal["full", "read-only", "off"]
    label: Given[str] = UNSET
    colour: str
    links: list[ExternalLink]
    decoder_url: Given[str] = UNSET
    features: Features
    ingress_url: str
    admin_url: str
    partition_count: Count
    is_local: bool
    is_closed: bool
    user: str
    has_cookie: bool
    node_time: Time
    problem: Given[Problem] = UNSET


@ROUTES.add("GET", _AT, permission=PublicAccess.ANY_CALLER)
async def get_session(context: Context, request: Request) -> Session:
    """Get the node's details, the user's permissions and the web UI settings."""
    config, ui = context.config, context.config.ui
    is_read_only, caller = ui.mode is not UiMode.FULL, request.caller
    permissions = [
        shown for shown, permission in _NEEDED.items() if permission in caller.permissions
    ]
    if is_read_only:
        permissions = [shown for shown in permissions if shown == "payloads"]
    return Session(
        version=perdure.__version__,
        node_name=config.node_name,
        cluster_name=config.cluster_name,
        role="admin" if len(permissions) == len(_NEEDED) else "viewer",
        rights=permissions,
        may_inspect=Permission.INSPECT in caller.permissions,
        is_limited=not caller.may(Permission.LOOK),
        mode=ui.mode.value,
        label=given(ui.label),
        colour=ui.colour.value,
        links=[ExternalLink(*link) for link in ui.links],
        decoder_url=given(ui.decoder_url),
        features=Features(sql=find_spec(_SQL_LIBRARY) is not None),
        ingress_url=context.ingress_url,
        admin_url=context.admin_url(),
        partition_count=context.gateway.partition_count,
        is_local=config.admin.bind_address.is_loopback,
        is_closed=context.authenticators.admin.is_closed,
        user=caller.name,
        has_cookie=bool(_own_cookies(context, request)) and caller is not ANONYMOUS,
        node_time=format_time(context.clock.now_ms()),
        problem=given(_critical_problem(context))
        if Permission.LOOK in caller.permissions
        else UNSET,
    )


def _critical_problem(context: Context) -> Problem | None:
    """Returns the cluster's most severe problem, or None if no problem is critical."""
    for problem in problems(context.cluster.status())[:1]:
        if problem.severity is Severity.CRITICAL:
            return problem_json(problem)
    return None


class SignIn(msgspec.Struct):
    """The API key to sign in with."""

    key: str


@ROUTES.add(
    "POST",
    _AT,
    permission=PublicAccess.FREE,
    body=SignIn,
    status=204,
    meaning="The response sets the session cookie.",
    errors=(400, 403, 415, 422, 503),
)
async def sign_in(context: Context, request: Request) -> Response:
    """Sign in with an API key. The response sets a session cookie.

    The cookie expires after at most 12 hours, or when the key expires or is revoked.
    """
    is_https = is_secure(request)
    key = request.json(SignIn).key.strip()
    # Authenticate first, so that an unauthenticated caller can't trigger a metadata write.
    who = _identify(context, request, key)
    await context.authenticators.store.renew_sessions(context.entropy, context.clock.now_ms())
    value = context.authenticators.admin.sign_in(key)
    note_sign_in(context, request, who, _SIGNED_IN)
    name = context.authenticators.store.sessions.cookie
    return Response(_SIGNED_IN, [cookie_header(name, value, is_secure=is_https)])


def note_sign_in(context: Context, request: Request, who: str, status: int) -> None:
    """Records a browser sign-in in the audit log."""
    if context.audit is not None:
        context.audit.note(
            AuditedRequest(caller=who, source=request.address, operation="sign_in"), status
        )


def note_rejection(context: Context, request: Request, error: PerdureError) -> None:
    """Records a rejected sign-in in the audit log.

    Does nothing unless ``error`` is an authentication or authorization error.
    """
    if context.audit is not None and isinstance(error, REJECTIONS):
        rejected = AuditedRequest(
            caller="", source=request.address, operation=REJECTED, subject=error.code
        )
        context.audit.reject(rejected, error.http_status)


@ROUTES.add(
    "DELETE",
    _AT,
    permission=PublicAccess.FREE,
    status=204,
    meaning="The response clears the session cookie.",
    errors=(503,),
)
async def sign_out(context: Context, request: Request) -> Response:
    """Sign out. This ends the browser's session on every node, and clears its cookie.

    The cookie is cleared even if the request fails.
    """
    cookies = _own_cookies(context, request)
    names = {context.authenticators.store.sessions.cookie, *cookies}
    cleared = [cookie_header(name, "", is_secure=each) for name in names for each in (True, False)]
    try:
        for value in cookies.values():
            await _end_session(context, value)
    except PerdureError as error:
        return error_response(error, *cleared)
    return Response(204, cleared)


async def _end_session(context: Context, value: str) -> None:
    """Revokes a session cookie. One that no longer works causes no write."""
    store, now_ms = context.authenticators.store, context.clock.now_ms()
    caller = context.authenticators.admin.identify_session(value, store.sessions)
    if caller is None:
        return
    try:
        context.gateway.check_version(SINGLE_SIGN_OUTS, "sign-outs of single sessions")
        spares_others = True
    except PerdureError:  # Older nodes can only end all of a caller's sessions.
        spares_others = False
    await store.revoke(
        lambda known: end_session(known, caller.name, value, now_ms, spares_others=spares_others)
    )


def _own_cookies(context: Context, request: Request) -> dict[str, str]:
    """Returns the request's session cookies, except those of other clusters on the same host."""
    sessions = context.authenticators.store.sessions
    return find_sessions(request.headers, sessions, context.clock.now_ms())


def _identify(context: Context, request: Request, key: str) -> str:
    """Authenticates an API key and returns the caller's name. Failures are audited."""
    try:
        if request.lacks_tls:
            raise CredentialsNeedTls(NEEDS_TLS)
        return context.authenticators.admin.identify_key(key).name
    except CredentialsRefused as error:
        note_rejection(context, request, error)
        raise


def is_secure(request: Request) -> bool:
    """Returns whether the requesting page was loaded over HTTPS.

    Raises:
        CrossSiteRequest: The page uses plain HTTP on a host other than localhost, so cookies
            could be intercepted.
    """
    fields = dict(reversed(request.headers))
    if fields.get(b"origin", b"").startswith(b"https://"):
        return True
    host = urlsplit(f"//{fields.get(b'host', b'').decode('latin-1')}").hostname or ""
    if not Address(host, 0).is_loopback and not host.endswith(".localhost"):
        raise CrossSiteRequest(
            "browser sign-in requires HTTPS, except on the node's own machine: use https://, or a "
            "tunnel such as `ssh -L 9070:localhost:9070 HOST`"
        )
    return False

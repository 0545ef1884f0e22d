"""Endpoints that show the caller's permissions, and turn authentication on or off per port."""

import msgspec
from msgspec import UNSET

from perdure.access import sessions
from perdure.access.authenticator import Authenticator
from perdure.access.permissions import Permission, PublicAccess
from perdure.access.register import Access, AuthMode, Port, set_auth_mode
from perdure.access.unidentified_callers import UnidentifiedCallers
from perdure.admin.api.auth.api_keys import GrantedPermissions, permissions_json
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, by_partition_parameter
from perdure.admin.api.http.json_types import Count, Given, Time, format_time
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_other_nodes
from perdure.core.errors import BadRequest, Conflict

_ACCESS_PATH = "/perdure/access"
ROUTES = Routes("access")
_ERRORS = (400, 409, 415, 422, 503)


class Me(msgspec.Struct, kw_only=True):
    """The caller's name and permissions.

    `rights` lists the permissions that the caller has for at least one service, and `grants` shows
    how they are restricted. `is_closed` is true if this port requires an API key. `installation`
    identifies the cluster, and stays the same after a restore.
    """

    name: str
    rights: list[Permission]
    grants: list[GrantedPermissions]
    is_closed: bool
    installation: str = ""


class UnauthenticatedCaller(msgspec.Struct, kw_only=True):
    """A client that sent unauthenticated requests, identified by address and `user-agent`."""

    address: str
    program: str
    count: Count
    last_at: Time


class PortAuthStatus(msgspec.Struct, kw_only=True):
    """Whether a port requires an API key, and why.

    - `cluster` is the cluster-wide authentication mode.
    - `setting` is this node's own mode. Unless it is `auto`, it overrides `cluster`.
    - `is_local` is true if the port listens on loopback.
    - `strangers` lists the callers that have sent requests without credentials since the nodes
      started, most recent first.
    - `refused` lists the callers that have sent invalid credentials.
    """

    port: Port
    is_closed: bool
    setting: AuthMode
    cluster: AuthMode
    is_local: bool
    strangers: list[UnauthenticatedCaller]
    refused: list[UnauthenticatedCaller] = []


class IssuerState(msgspec.Struct, kw_only=True):
    """The state of a trusted token issuer on this node.

    `keys` is the number of public keys in use. If the keys can't be fetched, `failure` is the
    reason.
    """

    name: str
    url: str
    keys: Count
    failure: str | None


class AuthStatus(msgspec.Struct):
    """The authentication status of the ingress and admin ports, and the trusted issuers."""

    doors: list[PortAuthStatus]
    issuers: list[IssuerState] = []


class AuthModeChange(msgspec.Struct):
    """A request to change the cluster-wide authentication mode of the ingress or admin port."""

    ingress: Given[AuthMode] = UNSET
    admin: Given[AuthMode] = UNSET


@ROUTES.add("GET", "/perdure/me", permission=PublicAccess.ANY_CALLER)
async def get_me(context: Context, request: Request) -> Me:
    """Get the caller's name and permissions."""
    caller = request.caller
    return Me(
        name=caller.name,
        rights=[permission for permission in Permission if permission in caller.permissions],
        grants=[permissions_json(grant) for grant in caller.grants],
        is_closed=context.authenticators.admin.is_closed,
        installation=context.runtime.identity.installation,
    )


@ROUTES.add("GET", _ACCESS_PATH, permission=Permission.OWN, routing=by_partition_parameter)
async def get_doors(context: Context, request: Request) -> AuthStatus:
    """Show which ports require authentication, and list unauthenticated callers on all nodes."""
    ports = [
        _status(gate, context.authenticators.store.table.access)
        for gate in context.authenticators.gates
    ]
    if request.get(ONE_PARTITION) is None:
        remote = await query_other_nodes(context, _ACCESS_PATH, AuthStatus, {})
        for response in remote.results.values():
            for auth_mode, other in zip(ports, response.doors, strict=False):
                auth_mode.strangers += other.strangers
                auth_mode.refused += other.refused
    for auth_mode in ports:
        for callers in (auth_mode.strangers, auth_mode.refused):
            callers.sort(key=lambda each: each.last_at, reverse=True)
    issuers = (
        context.authenticators.issuers.status()
        if context.authenticators.issuers is not None
        else []
    )
    states = [
        IssuerState(name=issuer.name, url=issuer.url, keys=issuer.key_count, failure=issuer.failure)
        for issuer in issuers
    ]
    return AuthStatus(ports, states)


@ROUTES.add("PATCH", _ACCESS_PATH, permission=Permission.OWN, body=AuthModeChange, errors=_ERRORS)
async def change_doors(context: Context, request: Request) -> AuthStatus:
    """Enable or disable authentication on the ingress or admin port of every node.

    The admin port can require authentication only if an API key with the admin role exists.
    """
    body = request.json(AuthModeChange)
    now_ms = context.clock.now_ms()

    def edit(access: Access) -> Access:
        for port, auth_mode in ((Port.INGRESS, body.ingress), (Port.ADMIN, body.admin)):
            if isinstance(auth_mode, AuthMode):
                access = set_auth_mode(access, port, auth_mode)
        return access

    keys = context.authenticators.store.table.access.keys.values()
    if body.admin is AuthMode.CLOSED and not any(
        Permission.OWN in key.grant.all_permissions() and key.newest.is_valid(now_ms)
        for key in keys
    ):
        raise Conflict(
            "no API key has the admin role, so requiring authentication would lock you out: "
            "create one first with `perdure auth create NAME --role admin`"
        )
    await context.authenticators.store.change(edit)
    return await get_doors(context, request)


def _status(gate: Authenticator, access: Access) -> PortAuthStatus:
    return PortAuthStatus(
        port=gate.port,
        is_closed=gate.is_closed,
        setting=gate.setting,
        cluster=access.auth_mode(gate.port),
        is_local=gate.is_local,
        strangers=_counted(gate.unidentified),
        refused=_counted(gate.refused),
    )


def _counted(callers: UnidentifiedCallers) -> list[UnauthenticatedCaller]:
    return [
        UnauthenticatedCaller(
            address=caller.address,
            program=caller.program,
            count=caller.times,
            last_at=format_time(caller.last_at_ms),
        )
        for caller in callers.all()
    ]


@ROUTES.add("DELETE", "/perdure/sessions/{caller}", permission=Permission.OWN, errors=(400, 503))
async def end_sessions(context: Context, request: Request) -> None:
    """Sign a caller out of all browser sessions, without revoking its API key or permissions."""
    caller = request.parameters["caller"]
    if "/" not in caller:
        raise BadRequest(
            f"{caller!r} is not a valid caller: use the form shown in the audit log, such as "
            "key/shop or oidc/corp/ada"
        )
    now_ms = context.clock.now_ms()
    await context.authenticators.store.revoke(
        lambda known: sessions.end_sessions(known, caller, now_ms)
    )

"""Checks that the caller of an admin API route has the permission that the route requires.

A permission can be restricted to certain services, handlers or object keys, so the check needs to
know which of them a request is about. Usually, the path or query says so. If the path has only an
invocation ID, the check is completed on the partition's leader, which can look the invocation up.
"""

from typing import Any

from perdure.access.authenticator import check_permission, require_any_target
from perdure.access.caller import Caller
from perdure.access.permissions import Permission, PublicAccess
from perdure.admin.api.http.routes import Match, Route
from perdure.core.errors import NotFound
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.tables.invocations import Target

_INVOCATION = "/invocations/{id}"


def check_request(caller: Caller, match: Match[Any]) -> None:
    """Performs the authorization checks that need only the request's path and query.

    Raises:
        RightMissing: The caller lacks the route's permission.
    """
    route = match.route
    if isinstance(route.permission, PublicAccess):
        return
    if route.is_filtered or names_invocation(route):
        require_any_target(caller, route.permission)
        return
    names = match.parameters
    if "{service}" not in route.pattern:
        names = {
            each.name: match.query[each.name] for each in route.query if each.name in match.query
        }
    check_permission(
        caller, route.permission, *(names.get(each) for each in ("service", "handler", "key"))
    )


def limited_viewer(caller: Caller) -> Caller | None:
    """Returns ``caller`` if its results must be filtered, or None if it may see every service."""
    return None if caller.may(Permission.LOOK) else caller


def names_invocation(route: Route[Any]) -> bool:
    """Returns whether a route's path contains an invocation ID."""
    return _INVOCATION in route.pattern


def check_invocation(
    caller: Caller, permission: Permission, id: InvocationId, target: Target | None
) -> None:
    """Checks that the caller has ``permission`` for an invocation's target.

    Raises:
        NotFound: The invocation doesn't exist, or the caller lacks the permission. The two
            cases look the same, so that a hidden invocation's existence isn't revealed.
    """
    if target is None or not caller.may(permission, target.service, target.handler, target.key):
        raise NotFound(f"there is no invocation {format_invocation_id(id)}, or it has expired")

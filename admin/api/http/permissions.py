"""Checks whether a caller may send a request to the admin API, by its route. Pure.

The target of a request is the service, handler and object that its path names, or that its query
filters by. The target of a request about an invocation is known only to the leader.
"""

from typing import Any

from perdure.admin.api.http.routes import Match, Route
from perdure.core.errors import NotFound
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.tables.invocations import Target
from perdure.node.access.authenticator import check_permission, require_any_target
from perdure.node.access.caller import Caller
from perdure.node.access.permissions import Permission, PublicAccess

_INVOCATION = "/invocations/{id}"


def check_request(caller: Caller, match: Match[Any]) -> None:
    """Checks all that the path and the query of a request say.

    Raises:
        RightMissing: the caller lacks the right.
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
    """Returns the caller if it is restricted to some services, or None if it can see them all."""
    return None if caller.may(Permission.LOOK) else caller


def names_invocation(route: Route[Any]) -> bool:
    """Returns whether the path of a route has the id of an invocation."""
    return _INVOCATION in route.pattern


def check_invocation(
    caller: Caller, permission: Permission, id: InvocationId, target: Target | None
) -> None:
    """Checks the target of an invocation. What a caller may not see is not found.

    Raises:
        NotFound: the caller lacks the right for the target.
    """
    if target is None or not caller.may(permission, target.service, target.handler, target.key):
        raise NotFound(f"there is no invocation {format_invocation_id(id)}")

"""Preconditions with which a client refuses a write that its user may not have meant."""

from perdure.admin.api.http import parameters
from perdure.admin.api.http.requests import Request
from perdure.core.errors import Conflict, NotFound

IF_ABSENT = parameters.flag("if_absent", "Fail with status 409 if it already exists.")
IF_MATCHING = parameters.flag(
    "if_matching", "Fail with status 404 if a pattern or name matches nothing."
)


def check_absent(request: Request, what: str, *, exists: bool) -> None:
    """Refuses a create-only request for something that exists.

    Call this in the same atomic step as the write. ``what`` names the thing, as in ``hook 'ops'``.

    Raises:
        Conflict: The request has ``if_absent=true``, and ``exists`` is true.
    """
    if exists and request.get(IF_ABSENT):
        raise Conflict(f"{what} already exists")


def check_matching(request: Request, problem: str | None) -> None:
    """Refuses a pattern or name that matches nothing, if the request has ``if_matching=true``.

    Raises:
        NotFound: There is a ``problem``, and the client doesn't accept that.
    """
    if problem is not None and request.get(IF_MATCHING):
        raise NotFound(problem)

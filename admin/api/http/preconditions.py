"""The ``if_absent`` precondition, which makes a write create-only."""

from perdure.admin.api.http import parameters
from perdure.admin.api.http.requests import Request
from perdure.core.errors import Conflict

IF_ABSENT = parameters.flag("if_absent", "Fail with status 409 if it already exists.")


def check_absent(request: Request, what: str, *, exists: bool) -> None:
    """Refuses a create-only request for something that exists.

    Call this in the same atomic step as the write. ``what`` names the thing, as in ``hook 'ops'``.

    Raises:
        Conflict: The request has ``if_absent=true``, and ``exists`` is true.
    """
    if exists and request.get(IF_ABSENT):
        raise Conflict(f"{what} already exists")

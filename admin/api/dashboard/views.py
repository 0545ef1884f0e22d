"""Endpoints for shared views: saved web UI filters and queries, stored in a metadata register."""

from typing import Annotated

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import Time, format_time
from perdure.admin.api.http.preconditions import IF_ABSENT, check_absent
from perdure.admin.api.http.requests import Request
from perdure.cluster.metadata.register_store import MetadataStore, Versioned
from perdure.core.errors import MetadataConflict, NotFound, Unprocessable
from perdure.core.limits import SHARED_VIEW_CHARACTERS_MAX, SHARED_VIEWS_MAX

_REGISTER = "ui/views"
_ATTEMPTS_MAX = 8
_NAME_CHARACTERS_MAX = 100
ROUTES = Routes("views")


class ViewContent(msgspec.Struct):
    """A view's content as saved by the web UI: a query string or a SQL statement."""

    content: Annotated[str, msgspec.Meta(max_length=SHARED_VIEW_CHARACTERS_MAX)]


class View(msgspec.Struct, kw_only=True):
    """A saved web UI filter or SQL query that is shared with all users."""

    name: str
    content: str
    changed_at: Time


class Views(msgspec.Struct):
    """All shared views, sorted by name."""

    views: list[View]


@ROUTES.add("GET", "/perdure/views", permission=Permission.LOOK, errors=(503,))
async def list_views(context: Context, request: Request) -> Views:
    """List the web UI's shared views (saved filters and SQL queries), sorted by name."""
    _, views = await _read(context.metadata)
    return Views([views[name] for name in sorted(views)])


@ROUTES.add(
    "PUT",
    "/perdure/views/{view}",
    permission=Permission.ACT,
    body=ViewContent,
    query=(IF_ABSENT,),
    errors=(409, 415, 422, 503),
)
async def put_view(context: Context, request: Request) -> View:
    """Create or replace a shared view."""
    name, body = request.parameters["view"], request.json(ViewContent)
    if len(name) > _NAME_CHARACTERS_MAX:
        raise Unprocessable(f"the name of a view is limited to {_NAME_CHARACTERS_MAX} characters")
    changed_at = format_time(context.clock.now_ms())
    view = View(name=name, content=body.content, changed_at=changed_at)
    await _change(context, request, view)
    return view


@ROUTES.add(
    "DELETE",
    "/perdure/views/{view}",
    permission=Permission.ACT,
    status=200,
    meaning="The view was deleted.",
    errors=(404, 409, 503),
)
async def delete_view(context: Context, request: Request) -> None:
    """Delete a shared view for all users."""
    await _change(context, request, None)


async def _change(context: Context, request: Request, view: View | None) -> None:
    """Stores a view, or deletes it if ``view`` is None, retrying on concurrent updates."""
    store, name = context.metadata, request.parameters["view"]
    for attempt in range(_ATTEMPTS_MAX):
        version, views = await _read(store)
        if view is not None:
            is_taken = views.get(name, view) != view  # on a retry, we may have stored it
            check_absent(request, f"shared view {name!r}", exists=is_taken)
            views[name] = view
        elif views.pop(name, None) is None and not attempt:  # on a retry, we may have deleted it
            raise NotFound(f"there is no view {name!r}")
        if len(views) > SHARED_VIEWS_MAX:
            raise Unprocessable(
                f"the limit of {SHARED_VIEWS_MAX} shared views has been reached: delete one first"
            )
        outcome = await store.cas(_REGISTER, version, msgspec.json.encode(views))
        if isinstance(outcome, Versioned):
            return
    raise MetadataConflict("other nodes are changing the shared views: try again")


async def _read(store: MetadataStore) -> tuple[int | None, dict[str, View]]:
    register = await store.get(_REGISTER)
    if register is None:
        return None, {}
    return register.version, msgspec.json.decode(register.value, type=dict[str, View])

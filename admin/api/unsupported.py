"""Routes that return a clear error for Restate features that perdure doesn't support."""

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request
from perdure.core.errors import NotImplementedHere

ROUTES = Routes("not here")


@ROUTES.add(
    "POST",
    "/vqueues/{id}/pause",
    id="pause_queue",
    permission=Permission.RUN,
    returns=(),
    errors=(501,),
)
@ROUTES.add(
    "POST",
    "/vqueues/{id}/resume",
    id="resume_queue",
    permission=Permission.RUN,
    returns=(),
    errors=(501,),
)
async def _refuse(context: Context, request: Request) -> None:
    """Not supported: queues can't be paused."""
    raise NotImplementedHere("queues can't be paused")

"""An endpoint that returns the attempts of a step or handler, with their errors."""

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.invocations.attempt_json import RecordedAttempts, history_json
from perdure.core.errors import NotFound
from perdure.core.ids import partition_key_of
from perdure.engine.tables.keys import index_suffix

_COMPLETION_DIGITS_MAX = 9  # so that the ID fits in 32 bits
ROUTES = Routes("reading")


@ROUTES.add(
    "GET",
    "/perdure/invocations/{id}/attempts/{completion_id}",
    permission=Permission.LOOK,
    routing=by_invocation,
    errors=(400, 404),
)
async def get_attempts(context: Context, request: Request) -> RecordedAttempts:
    """Get a failed step's attempts, including stack traces and log lines.

    Pass the step's completion ID, or 0 for the attempts of the handler. Log lines require the
    `read` permission.
    """
    id, text = parse_invocation(request.parameters["id"]), request.parameters["completion_id"]
    store = context.gateway.store(partition_key_of(id))
    row = store.invocations.get(id)
    is_number = text.isascii() and text.isdecimal() and len(text) <= _COMPLETION_DIGITS_MAX
    history = store.attempt_histories.get(id, index_suffix(int(text))) if is_number else None
    if row is None or history is None:
        raise NotFound(f"{request.parameters['id']} has no recorded attempts for {text!r}")
    target = row.spec.target
    may_read = request.caller.may(Permission.READ, target.service, target.handler, target.key)
    return history_json(int(text), history, has_details=True, shows_logs=may_read)

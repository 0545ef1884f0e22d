"""The endpoints that rerun a single invocation, and preview its rerun."""

from functools import partial

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.requests import (
    Request,
    parse_invocation,
)
from perdure.admin.api.invocations.deployment_choice import DEPLOYMENT, KEEP, LATEST, choose
from perdure.admin.api.reruns.retry_messages import Risk
from perdure.admin.api.reruns.starting import Prepared, prepare_rerun, prepare_restart, start_rerun
from perdure.core.errors import (
    BadRequest,
)
from perdure.core.ids import (
    format_invocation_id,
)

_JOURNAL_INDEX_MAX = 0xFFFF_FFFF
ROUTES = Routes("invocations")
FROM = parameters.number(
    "from", "The index of the last journal entry to keep.", 0, _JOURNAL_INDEX_MAX, 0
)
FROM_STEP = parameters.text(
    "from_step",
    "The first step or call to run again, such as `charge`, `charge#2` or `charge#last`. "
    "Workflows are rerun under their own id.",
)
FROM_ENTRY = parameters.number(
    "from_entry",
    "Like `from_step`, but takes the journal index of a command. Use 0 to retain only the input.",
    0,
    _JOURNAL_INDEX_MAX,
    0,
)
INTERRUPT = parameters.flag(
    "interrupt",
    "Allow an unfinished invocation, which is stopped and rerun under its own id. Needs "
    "`from_step` or `from_entry`.",
)
FORCE = parameters.flag(
    "force",
    "Rerun even if a compensation has failed, if the rerun would rely on work that may have been "
    "undone or killed, or if it would repeat an expired workflow or call with an idempotency key.",
)


class Restarted(msgspec.Struct, omit_defaults=True):
    """The ID of the invocation created by a restart, and any warnings about the restart."""

    new_invocation_id: str
    warnings: list[Risk] = []


class RerunPreview(msgspec.Struct):
    """The risks in a rerun that would be accepted."""

    warnings: list[Risk]


_add_route = partial(
    ROUTES.add,
    permission=Permission.ACT,
    routing=by_invocation,
    query=(FROM, FROM_STEP, FROM_ENTRY, DEPLOYMENT, INTERRUPT, FORCE),
    errors=(400, 404, 409, 410, 422, 425, 503),
)


@_add_route("PATCH", "/invocations/{id}/restart-as-new")
async def restart_invocation(context: Context, request: Request) -> Restarted:
    """Rerun a completed invocation as a new invocation, from a step or journal index."""
    prepared = await _prepare(context, request)
    new_id = await start_rerun(context, prepared.command)
    return Restarted(format_invocation_id(new_id), prepared.warnings)


@_add_route("GET", "/invocations/{id}/restart-as-new/preview")
async def preview_restart(context: Context, request: Request) -> RerunPreview:
    """Check a rerun without starting it, and return its warnings or the error that refuses it."""
    return RerunPreview((await _prepare(context, request)).warnings)


async def _prepare(context: Context, request: Request) -> Prepared:
    target = parse_invocation(request.parameters["id"])
    may_interrupt, force = request.get(INTERRUPT), request.get(FORCE)
    given = [each.name for each in (FROM, FROM_STEP, FROM_ENTRY) if each.name in request.query]
    if len(given) > 1:
        raise BadRequest(f"specify only one of {' and '.join(given)}")
    if given and given != [FROM.name]:
        step = request.get(FROM_STEP)
        point = request.get(FROM_ENTRY) if step is None else step
        deployment = choose(request.get(DEPLOYMENT), LATEST)
        return await prepare_rerun(
            context, target, point, deployment, may_interrupt=may_interrupt, force=force
        )
    if may_interrupt:
        raise BadRequest("interrupt needs from_step, or from_entry=0 to rerun from the start")
    from_index = request.get(FROM)
    # Replaying steps needs the code that recorded them, but any revision can take the input.
    usual = KEEP if from_index > 0 else LATEST
    deployment = choose(request.get(DEPLOYMENT), usual)
    return await prepare_restart(context, target, from_index, deployment, force)

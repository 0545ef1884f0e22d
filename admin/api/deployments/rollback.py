"""An endpoint that returns all of a program's calls to an earlier version."""

import asyncio
from collections.abc import Collection

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.deployments.rollouts import find_rollouts
from perdure.admin.api.deployments.serving_versions import (
    PATH,
    ServingVersions,
    check_available,
    survey,
)
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request
from perdure.admin.problems.problem_types import list_names
from perdure.core.errors import BadRequest, DeploymentNotFound, RollbackFailed
from perdure.core.limits import HANDLER_READY_MS
from perdure.core.structured_logging import logger
from perdure.node.registry.model import Deployment, Registry
from perdure.node.registry.versions import PROGRAM, code_version, is_program
from perdure.node.workers.withdrawal import find_services, roll_back, versions_beside, with_siblings

log = logger("admin")

_POLL_S = 0.1
ROUTES = Routes("deployments")


class RollbackRequest(msgspec.Struct, forbid_unknown_fields=True):
    """What to roll back, and to where.

    `version` is a version or a deployment ID, and defaults to the last one that served well.
    `program` is needed only if the request is ambiguous without it.
    """

    program: str = ""
    version: str = ""


class RolledBack(msgspec.Struct, kw_only=True):
    """The version that now serves the program's calls.

    `withdrawn` lists the versions that this request has withdrawn, and `cautions` what is left to
    do about them.
    """

    program: str
    version: str
    deployment: str
    withdrawn: list[str]
    cautions: list[str]


@ROUTES.add(
    "POST", PATH, permission=Permission.DEPLOY, body=RollbackRequest, errors=(400, 404, 409, 501)
)
async def roll_back_program(context: Context, request: Request) -> RolledBack:
    """Return all of a program's calls to an earlier version, and wait until it serves them.

    The newer versions are withdrawn. Their unfinished invocations move too, if their journals fit.
    """
    wanted = request.json(RollbackRequest)
    check_available(context)
    found = await survey(context)
    target_id = wanted.version or await _find_last_good(context, wanted.program, found)
    before = context.registry.registry
    target = _find_named(before, wanted.version and wanted.program, target_id, found)
    ids = {each.id for each in with_siblings(before, target)}
    # A service whose `--only` workers aren't running on any version has nothing to wait for.
    services = {name for node in found.nodes for name in node.serving} & {
        *find_services(before, target)
    }
    if is_program(target):
        _check_code(before, target, services, found)
    serving = {id for node in found.nodes for id in node.serving.values()}
    after = await context.registry.change(lambda known: roll_back(known, target.id, serving))
    left = [
        each
        for each in versions_beside(after, target)
        if each.is_withdrawn and not before.deployments.get(each.id, each).is_withdrawn
    ]
    log.report("admin.rolled_back", deployment=target.id, withdrawn=len(left))
    if is_program(target):
        await _wait_until_serving(context, target, ids, services)
    return RolledBack(
        program=target.metadata.get(PROGRAM, ""),
        version=_name(target),
        deployment=target.id,
        withdrawn=sorted({*map(_name, left)}),
        cautions=_list_cautions(left, ids, found) + _list_addresses(before, after),
    )


async def _find_last_good(context: Context, program: str, serving: ServingVersions) -> str:
    """Returns the default target's ID. Repeating a rollback doesn't go back any further."""
    found, registry = await find_rollouts(context), context.registry.registry
    rollouts = [
        each
        for each in found.rollouts
        if program in ("", each.program or each.deployment)
        and each.deployment in registry.deployments
    ]
    if not rollouts:
        raise DeploymentNotFound(
            f"there is no program {program!r}" if program else "nothing is deployed"
        )
    if len(names := {each.program or each.deployment for each in rollouts}) > 1:
        raise BadRequest(
            f"name the program or version: the server runs {list_names(sorted(names))}"
        )
    rollout = min(
        rollouts, key=lambda e: (registry.deployments[e.deployment].is_withdrawn, not e.failing)
    )
    current = registry.deployments[rollout.deployment]
    if versions_beside(registry, current)[-1].is_withdrawn and not rollout.failing:
        return current.id
    if rollout.previous is None:
        raise RollbackFailed(
            f"there is no earlier version of {rollout.program or current.address} to return to: "
            "deploy a fix, or the old code"
        )
    # If the last good version is gone, a later one that has done no harm is the next best.
    available = _list_available(serving)
    for id in filter(registry.deployments.__contains__, [rollout.previous, *rollout.untried]):
        if any(each.id in available for each in with_siblings(registry, registry.deployments[id])):
            return id
    return rollout.previous


def _find_named(registry: Registry, program: str, name: str, found: ServingVersions) -> Deployment:
    """Returns the deployment with an ID or version, preferring one whose code is available."""
    matches = [
        each
        for each in registry.deployments.values()
        if name in (each.id, code_version(each)) and program in ("", each.metadata.get(PROGRAM))
    ]
    if not matches:
        raise DeploymentNotFound(
            f"there is no version {name!r}{program and f' of {program}'}: see "
            "`perdure deployments list`"
        )
    if len(programs := {each.metadata.get(PROGRAM, "") for each in matches}) > 1:
        raise BadRequest(
            f"name the program: {list_names(sorted(programs))} have a version {name!r}"
        )
    available = _list_available(found)
    return max(matches, key=lambda e: (e.id in available, not e.is_withdrawn, e.created_at_ms))


def _check_code(
    registry: Registry, target: Deployment, services: set[str], found: ServingVersions
) -> None:
    """Raises ``RollbackFailed`` unless workers of the target can serve all of ``services``."""
    available = _list_available(found)
    siblings = [each for each in with_siblings(registry, target) if each.id in available]
    missing = services.difference(*(each.services for each in siblings))
    if siblings and not missing:
        return
    where = f" for {list_names(sorted(missing))}" if siblings else ""
    raise RollbackFailed(
        f"the old code is gone: version {_name(target)} has no workers{where}, and none on "
        "standby. Restore its files or image, and deploy them"
    )


async def _wait_until_serving(
    context: Context, target: Deployment, ids: Collection[str], services: set[str]
) -> None:
    deadline = context.machine_clock.monotonic() + HANDLER_READY_MS / 1000
    while lagging := _find_lagging(await survey(context), ids, services):
        if context.machine_clock.monotonic() >= deadline:
            raise RollbackFailed(
                f"the newer versions are withdrawn, but version {_name(target)} isn't serving on "
                f"{list_names(lagging)} yet: check its workers' log, and `perdure doctor`"
            )
        await asyncio.sleep(_POLL_S)


def _find_lagging(found: ServingVersions, ids: Collection[str], services: set[str]) -> list[str]:
    lagging = [
        node.node
        for node in found.nodes
        if node.leads_partitions
        and not (
            all(node.serving.get(name) in ids for name in services)
            and any(id in ids for id in node.serving.values())
        )
    ]
    return lagging + ["the nodes that don't respond"] * (not found.is_complete)


def _list_available(found: ServingVersions) -> set[str]:
    return {id for node in found.nodes for id in (*node.connected, *node.kept)}


def _list_cautions(left: list[Deployment], ids: set[str], found: ServingVersions) -> list[str]:
    """Says where the withdrawn code remains, given the state before the rollback."""
    connected = {id for node in found.nodes for id in node.connected}
    replaced = {id for node in found.nodes if ids & {*node.kept} for id in node.replaceable}
    cautions = []
    if names := sorted({_name(each) for each in left if each.id in replaced}):
        cautions.append(
            f"Version {list_names(names)} is still on disk, and a restart would load it. Restore "
            "the old files or symlink, and run `perdure reload`."
        )
    if names := sorted({_name(each) for each in left if each.id in connected - replaced}):
        cautions.append(
            f"Version {list_names(names)} still has workers, which serve only if no others can. "
            "Stop them, or deploy the old code there."
        )
    return cautions


def _list_addresses(before: Registry, after: Registry) -> list[str]:
    left = {id for name, id in before.latest.items() if after.latest.get(name) != id}
    return [
        f"Unfinished invocations stay at {each.address}. To move those that keep failing, pause "
        "them, and run `perdure invocations resume` with `--deployment latest`."
        for each in (before.deployments[id] for id in sorted(left))
        if not is_program(each)
    ]


def _name(version: Deployment) -> str:
    return code_version(version) or version.address

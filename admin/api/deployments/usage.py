"""Counts the invocations and workers that use each deployment, one partition at a time.

Unlike the overview's capped counts, these counts are exact, because they determine whether an old
version can be removed.
"""

import msgspec
from msgspec import UNSET

from perdure.admin.api.deployments.deployment_json import DeploymentTotal
from perdure.admin.api.deployments.removal import count_pinned
from perdure.admin.api.deployments.worker_json import ConnectedWorker, show_worker
from perdure.admin.api.http.context import Context
from perdure.admin.api.http.json_types import Count, Given, Time, format_time

DEPLOYMENTS_AT = "/perdure/deployments"


class DeploymentUse(DeploymentTotal, kw_only=True):
    """A deployment's in-flight invocations, and the services that route new calls to it.

    If its workers connect to the server, `program` and `version` identify their code.
    """

    latest_of: list[str]
    program: Given[str] = UNSET
    version: Given[str] = UNSET
    processes: Given[list[ConnectedWorker]] = UNSET


class DeploymentUsage(msgspec.Struct, kw_only=True):
    """The invocations, services and workers that use each deployment.

    `is_complete` is true if all in-flight invocations were counted.
    """

    deployments: list[DeploymentUse]
    at: Time
    is_complete: bool
    missing: list[Count]


async def count_uses(context: Context, partition: int) -> DeploymentUsage:
    """Counts the unfinished invocations in ``partition`` that use each deployment.

    The result also lists each deployment's workers, but only those connected to this node.
    """
    uses = {
        id: DeploymentUse(id=id, unfinished=count, latest_of=[])
        for id, count in (await count_pinned(context, partition)).items()
        if id is not None
    }
    for process in context.processes():
        use = uses.setdefault(
            process.deployment, DeploymentUse(id=process.deployment, latest_of=[])
        )
        use.processes = [*(use.processes or ()), show_worker(process)]
    at = format_time(context.clock.now_ms())
    return DeploymentUsage(deployments=list(uses.values()), at=at, is_complete=True, missing=[])

"""An endpoint that lists the connected workers and their current activity."""

import asyncio
from itertools import chain

import msgspec
from msgspec import UNSET

from perdure.access.permissions import Permission
from perdure.admin.api.deployments.deployments import may_see_deployment
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, on_receiving_node
from perdure.admin.api.http.json_types import Count, Given, Time, format_time, given
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_other_nodes
from perdure.node.registry.model import Deployment
from perdure.node.registry.versions import PROGRAM, VERSION
from perdure.node.workers.connections import WorkerInfo

_AT = "/perdure/workers"
_RESPONSE_TIMEOUT_S = 2.0
ROUTES = Routes("reading")


class OldestStep(msgspec.Struct, kw_only=True):
    """The oldest unfinished step on a worker."""

    name: str
    invocation: str
    since: Time


class ServiceLimit(msgspec.Struct, kw_only=True):
    """How many of a service's steps a worker is running, and how many it may run at once."""

    name: str
    running_steps: Count
    concurrency: Count


class ListedWorker(msgspec.Struct, kw_only=True):
    """A connected worker and its current activity.

    - `node` is the node that started the worker. It is omitted for a remote worker.
    - `zone` defaults to the zone of the node that the worker connected to.
    - `last_ping_at` is when the worker last responded to a status request. A node sends one every
      five seconds.
    - `is_responsive` is true if the worker responded within two seconds of this request.
    - `is_in_server` is true if the handlers run in the server's own process, as with `perdure dev`.
    - `running_steps` and `waiting_steps` are omitted if the worker didn't respond.
    - `concurrency` is omitted if the worker is limited only by its number of threads.
    - `services` also lists each `Service/handler` that has reached the default for async steps.
    - `services` and `oldest_step` require permission to see all services.
    """

    id: str
    host: str
    node: Given[str] = UNSET
    zone: Given[str] = UNSET
    pid: Count
    deployment: str
    program: str
    version: str
    connected_at: Time
    last_ping_at: Given[Time] = UNSET
    is_responsive: bool = False
    is_draining: bool = False
    is_in_server: bool = False
    running_steps: Given[Count] = UNSET
    waiting_steps: Given[Count] = UNSET
    concurrency: Given[Count] = UNSET
    services: Given[list[ServiceLimit]] = UNSET
    oldest_step: Given[OldestStep] = UNSET


class WorkerList(msgspec.Struct):
    """All connected workers, in the order in which they connected."""

    workers: list[ListedWorker]


@ROUTES.add("GET", _AT, permission=Permission.LOOK, is_filtered=True, routing=on_receiving_node)
async def list_workers(context: Context, request: Request) -> WorkerList:
    """List connected workers and the steps that they are running."""
    viewer, deployments = limited_viewer(request.caller), context.registry.registry.deployments
    frozen = {each.id for each in context.unresponsive_processes()}
    requests = [
        _describe(
            context,
            worker,
            deployment,
            None if worker.id in frozen else context.workers.request_status(worker),
        )
        for worker in context.workers.workers()
        if may_see_deployment(request.caller, deployment := deployments[worker.deployment])
    ]
    # A worker may not be connected to every node, and some nodes don't accept workers.
    nodes = context.forwarder.other_nodes() if request.get(ONE_PARTITION) is None else []
    local, remote = await asyncio.gather(
        asyncio.gather(*requests),
        query_other_nodes(
            context, _AT, WorkerList, {}, viewer, nodes=nodes, timeout_s=_RESPONSE_TIMEOUT_S + 1
        ),
    )
    workers: dict[str, ListedWorker] = {}
    for worker in chain(local, *(listing.workers for listing in remote.results.values())):
        known = workers.setdefault(worker.id, worker)
        known.node = worker.node = known.node or worker.node  # only that node reports it
        if worker.is_responsive > known.is_responsive:
            workers[worker.id] = worker
        if viewer is not None:
            worker.oldest_step = worker.services = UNSET
    return WorkerList(sorted(workers.values(), key=lambda each: each.connected_at))


async def _describe(
    context: Context,
    connected_worker: WorkerInfo,
    deployment: Deployment,
    request: "asyncio.Task[bool] | None",
) -> ListedWorker:
    is_responsive = False
    if request is not None:
        await asyncio.wait([request], timeout=_RESPONSE_TIMEOUT_S)
        is_responsive = request.done() and not request.cancelled() and request.result()
    response = context.workers.responses.get(connected_worker.id)
    worker = ListedWorker(
        id=connected_worker.id,
        host=connected_worker.machine,
        node=context.config.node_name if connected_worker.is_supervised else UNSET,
        zone=connected_worker.effective_zone(context.workers.zone) or UNSET,
        pid=connected_worker.pid,
        deployment=connected_worker.deployment,
        program=deployment.metadata.get(PROGRAM, ""),
        version=deployment.metadata.get(VERSION, ""),
        connected_at=format_time(connected_worker.since_ms),
        last_ping_at=format_time(response.at_ms) if response is not None else UNSET,
        is_responsive=is_responsive,
        is_draining=connected_worker.is_draining,
        is_in_server=not connected_worker.id,
    )
    if worker.is_responsive and response is not None and (status := response.status) is not None:
        worker.is_draining = status.is_draining
        worker.running_steps, worker.waiting_steps = status.running_steps, status.waiting_steps
        worker.concurrency = given(status.concurrency)
        worker.services = [
            ServiceLimit(
                name=name, running_steps=service.running_steps, concurrency=service.concurrency
            )
            for name, service in sorted(status.services.items())
        ]
        if status.oldest_step:
            worker.oldest_step = OldestStep(
                name=status.oldest_step,
                invocation=status.oldest_invocation,
                since=format_time(status.oldest_since_ms),
            )
    return worker

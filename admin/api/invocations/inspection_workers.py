"""Chooses the worker that replays a journal for inspection."""

from collections.abc import Container
from typing import NamedTuple

from perdure.admin.api.http.context import Context
from perdure.engine.tables.invocations import Pin, Target
from perdure.node.registry.model import Deployment
from perdure.node.registry.versions import PROGRAM, VERSION, is_program
from perdure.node.workers.connections import WorkerInfo
from perdure.proto.inspection_exchange import NoReport, suggest_debugger

_CHOICE_BITS = 32


class Choice(NamedTuple):
    """The deployment and worker that will replay a journal."""

    deployment: Deployment
    # None if the deployment is an endpoint that the node calls by its address.
    worker: WorkerInfo | None
    # Set if this isn't the version that recorded the journal.
    warning: str

    @property
    def id(self) -> str:
        """The worker's ID, or the deployment's ID if there is no separate worker."""
        return (self.worker.id if self.worker else "") or self.deployment.id


def choose_worker(
    context: Context, invocation: str, target: Target, pin: Pin | None, outdated: Container[str]
) -> Choice | NoReport:
    """Chooses a worker to replay a journal, or returns a ``NoReport`` that says why none can.

    The best choice runs the code version that recorded the journal. Failing that, the newest
    version is used. ``outdated`` has the IDs of earlier choices that turned out not to support
    inspection. They are chosen again only if there is no alternative.
    """
    catalogue = context.registry.catalogue
    deployments = catalogue.registry.deployments
    route = catalogue.pinned(pin.deployment_id, target.service, target.handler) if pin else None
    if route is None or route.deployment_id in outdated:
        route = catalogue.latest(target.service, target.handler) or route
    if route is None:
        message = f"No deployment serves {target.handler_name()}."
        return NoReport("no-worker", message, suggest_debugger(invocation))
    if route.is_builtin or not route.is_perdure_sdk:
        message = (
            f"{target.service} isn't written with perdure's Python SDK, which inspection needs."
        )
        return NoReport("unsupported", message, "Look at the invocation's journal instead.")
    if route.function is not None:
        message = f"{target.service} runs on AWS Lambda, where inspection isn't supported."
        return NoReport("unsupported", message, suggest_debugger(invocation))
    deployment, worker = deployments[route.deployment_id], None
    if is_program(deployment):
        connected = _choose_connected(context, invocation, target, deployment, outdated)
        if isinstance(connected, NoReport):
            return connected
        deployment, worker = deployments[connected.deployment], connected
    elif route.is_embedded:
        worker = next((each for each in context.workers.workers() if not each.id), None)
    warning = ""
    if pin is not None:
        recorded = deployments.get(pin.deployment_id)
        if recorded is None or _code_of(recorded) != _code_of(deployment):
            name = _code_of(recorded) if recorded is not None else f"deployment {pin.deployment_id}"
            warning = (
                f"This journal was recorded by {name}, which has no worker that can inspect it. "
                f"It was replayed by {_code_of(deployment)}, so the values and lines may differ "
                "from the original ones."
            )
    return Choice(deployment, worker, warning)


def _choose_connected(
    context: Context,
    invocation: str,
    target: Target,
    preferred: Deployment,
    outdated: Container[str],
) -> WorkerInfo | NoReport:
    catalogue = context.registry.catalogue
    deployments, program = catalogue.registry.deployments, preferred.metadata[PROGRAM]
    latest = catalogue.latest(target.service, target.handler)
    workers = [
        worker
        for worker in context.workers.workers()
        if catalogue.pinned(worker.deployment, target.service, target.handler) is not None
        and (
            deployments[worker.deployment].metadata.get(PROGRAM) == program
            or (latest is not None and worker.deployment == latest.deployment_id)
        )
    ]
    if not workers:
        message = f"No worker that serves {target.handler_name()} is connected."
        next_step = (
            f"Start one, or replay the journal locally with `perdure debug {invocation} PROGRAM`."
        )
        return NoReport("no-worker", message, next_step)
    frozen = {worker.id for worker in context.unresponsive_processes()}
    importing = context.importing_workers.get(target.handler_name())

    def rank(worker: WorkerInfo) -> tuple[bool, bool, bool, bool, int, bool, int]:
        deployment = deployments[worker.deployment]
        return (
            worker.id in frozen,
            worker.id in outdated,
            _code_of(deployment) != _code_of(preferred),
            worker.is_draining,
            -deployment.created_at_ms,
            worker.id != importing,  # any other worker would have to start the import over
            context.entropy.bits(_CHOICE_BITS),  # so that a retry can reach another worker
        )

    best = min(workers, key=rank)
    return explain_silence(best, "doesn't respond to pings") if best.id in frozen else best


def explain_silence(worker: WorkerInfo | str, problem: str) -> NoReport:
    """Builds the explanation that the user sees when a worker fails to return a report.

    ``worker`` is a connected worker or an endpoint's URL. ``problem`` completes the sentence, as in
    "doesn't respond to pings".
    """
    if isinstance(worker, str):
        name = f"The endpoint at {worker}"
    else:
        name = f"The worker on {worker.machine} (pid {worker.pid})"
    next_step = "Check that it is running and that its event loop isn't blocked, then try again."
    return NoReport("worker-unresponsive", f"{name} {problem}.", next_step)


def _code_of(deployment: Deployment) -> str:
    """Returns a display name for a deployment's code, such as ``version 1a2b of shop``.

    Workers started with ``--only`` append their services to the version, as in ``1a2b+Gpu``. That
    suffix is removed, because the code is the same.
    """
    if not is_program(deployment):
        return f"deployment {deployment.id}"
    version = deployment.metadata.get(VERSION, "")
    selection = f"+{','.join(sorted(deployment.services))}"
    return f"version {version.removesuffix(selection)} of {deployment.metadata[PROGRAM]}"

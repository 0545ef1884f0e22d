"""The context that is passed to every endpoint, and the decorator that declares routes."""

from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from typing import Any, Literal, TypeVar, Unpack

import msgspec

from perdure.admin.api.http.background_scans import BackgroundScans
from perdure.admin.api.http.forwarding import LeaderForwarder
from perdure.admin.api.http.job_registry import JobRegistry
from perdure.admin.api.http.requests import Request, Response, empty_response, json_response
from perdure.admin.api.http.result_cache import SharedResults
from perdure.admin.api.http.routes import Route, RouteOptions, Success
from perdure.admin.api.http.totals_history import TotalsHistory
from perdure.admin.maintenance.cluster_access import ClusterAccess
from perdure.admin.problems.checks.scheduling import BackgroundChecks
from perdure.admin.problems.node_components import NodeComponents
from perdure.admin.rollouts.judge import Judge
from perdure.admin.sql.query_service import QueryService
from perdure.core.clock import Clock
from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import Command, Purge, Rerun, Restart
from perdure.node.ingress.streams import StreamEndpoint
from perdure.node.partition.gateway import Gateway, propose_and_wait

CallFate = Literal["kept", "continued", "discarded"]


class Context(NodeComponents, frozen=True, kw_only=True):
    """The node's components, plus the state that only the admin API needs."""

    query: QueryService
    cluster: ClusterAccess
    checks: BackgroundChecks
    forwarder: LeaderForwarder
    judge: Judge
    # Returns the URL of the admin port, once it is listening.
    admin_url: Callable[[], str]
    shared: SharedResults = msgspec.field(default_factory=SharedResults)
    scans: BackgroundScans = msgspec.field(default_factory=BackgroundScans)
    failure_scans: BackgroundScans = msgspec.field(
        default_factory=lambda: BackgroundScans(is_infrequent=True)
    )
    totals: TotalsHistory = msgspec.field(default_factory=TotalsHistory)
    jobs: JobRegistry = msgspec.field(default_factory=JobRegistry)
    # The ``run`` method of each bulk retry whose client has more batches to send, oldest first.
    open_retries: dict[Hashable, Callable[[Sequence[str]], Awaitable[list[Any]]]] = msgspec.field(
        default_factory=dict
    )
    # For recently examined runs, what continuing from the failure does with each of their calls.
    call_fates: dict[tuple[InvocationId, int], dict[InvocationId, CallFate]] = msgspec.field(
        default_factory=dict
    )
    # The objects with a call that is about to continue from its failure, and will take the lock.
    continuing_locks: Counter[bytes] = msgspec.field(default_factory=Counter[bytes])
    # For recently examined runs, by ID and LSN, the call from which a bulk retry resumes the saga.
    resumable_calls: dict[tuple[InvocationId, int], InvocationId | None] = msgspec.field(
        default_factory=dict
    )
    # By handler name, the ID of the worker that is still importing its program for an inspection.
    importing_workers: dict[str, str] = msgspec.field(default_factory=dict)

    @property
    def gateway(self) -> Gateway:
        return self.runtime.gateway

    @property
    def clock(self) -> Clock:
        return self.runtime.clock

    @property
    def streams(self) -> StreamEndpoint:
        endpoint = self.ingress.streams
        assert endpoint is not None  # every node has streams
        return endpoint

    async def propose(self, command: Command, partition_key: int) -> Outcome:
        """Proposes a command to its partition, and returns the outcome once it is applied.

        Raises:
            PerdureError: The command was rejected, or its outcome is unknown.
        """
        outcome = await propose_and_wait(self.gateway, command, partition_key)
        if isinstance(command, Purge | Rerun | Restart):
            self.failure_scans.mark_changed()
        return outcome


Endpoint = Callable[[Context, Request], Coroutine[Any, Any, object]]
"""A coroutine function that returns a response body, None for no body, or a ``Response``."""
EndpointT = TypeVar("EndpointT", bound=Endpoint)


async def respond(route: Route[Endpoint], context: Context, request: Request) -> Response:
    """Calls a route's endpoint, and converts its return value to a response."""
    returned = await route.endpoint(context, request)
    if isinstance(returned, Response):
        return returned
    status = route.successes[0].status
    return empty_response(status) if returned is None else json_response(status, returned)


class Routes(list[Route[Endpoint]]):
    """A group of routes, published as an OpenAPI tag and a section of the API reference."""

    def __init__(self, group: str) -> None:
        super().__init__()
        self._group = group

    def add(
        self,
        method: str,
        pattern: str,
        *,
        status: int | None = None,
        meaning: str = "",
        **options: Unpack[RouteOptions],
    ) -> Callable[[EndpointT], EndpointT]:
        """Returns a decorator that registers a function as the endpoint of a route.

        Args:
            status: The status of a successful response. Defaults to 200, or 204 without a body.
            meaning: A description of that response.
            options: Passed to ``Route``. By default, ``returns`` is derived from the endpoint's
                return annotation. Query parameters that ``routing`` needs are added to ``query``.
        """
        if "routing" in options:
            query = options.get("query", ())
            implied = (each for each in options["routing"].query if each not in query)
            options["query"] = (*query, *implied)

        def decorate(endpoint: EndpointT) -> EndpointT:
            returned = endpoint.__annotations__["return"]
            body = returned if returned is not Response else None
            usual = 200 if returned is not None else 204
            options.setdefault("returns", (Success(status or usual, body, meaning),))
            options.setdefault("group", self._group)
            self.append(Route(method, pattern, endpoint, **options))
            return endpoint

        return decorate

"""The parts of a node that endpoints of the admin API use."""

from collections.abc import Callable, Coroutine
from typing import Any, TypeVar, Unpack

import msgspec

from perdure.admin.api.http.background_scans import BackgroundScans
from perdure.admin.api.http.forwarding import LeaderForwarder
from perdure.admin.api.http.job_registry import JobRegistry
from perdure.admin.api.http.requests import Request, Response, empty_response, json_response
from perdure.admin.api.http.result_cache import SharedResults
from perdure.admin.api.http.routes import Route, RouteOptions, Success
from perdure.admin.api.http.totals_history import TotalsHistory
from perdure.admin.maintenance.cluster_access import ClusterAccess
from perdure.admin.maintenance.node_components import NodeComponents
from perdure.admin.sql.query_service import QueryService
from perdure.core.clock import Clock
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import Command
from perdure.node.ingress.streams import StreamEndpoint
from perdure.node.partition.gateway import Gateway, propose_and_wait


class Context(NodeComponents, frozen=True, kw_only=True):
    """The parts of a node for endpoints, with those that only the admin API needs.

    ``admin_url`` returns the URL of the open admin port.
    """

    query: QueryService
    cluster: ClusterAccess
    forwarder: LeaderForwarder
    admin_url: Callable[[], str]
    shared: SharedResults = msgspec.field(default_factory=SharedResults)
    scans: BackgroundScans = msgspec.field(default_factory=BackgroundScans)
    totals: TotalsHistory = msgspec.field(default_factory=TotalsHistory)
    jobs: JobRegistry = msgspec.field(default_factory=JobRegistry)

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
        """Proposes a command to its partition; returns the outcome once it is applied.

        Raises:
            PerdureError: the command was rejected, or its outcome can't be known here.
        """
        return await propose_and_wait(self.gateway, command, partition_key)


Endpoint = Callable[[Context, Request], Coroutine[Any, Any, object]]
"""Returns the body of its route's response, None if it has none, or else a whole ``Response``."""
EndpointT = TypeVar("EndpointT", bound=Endpoint)


async def respond(route: Route[Endpoint], context: Context, request: Request) -> Response:
    """Has the endpoint of a route handle a request."""
    returned = await route.endpoint(context, request)
    if isinstance(returned, Response):
        return returned
    status = route.successes[0].status
    return empty_response(status) if returned is None else json_response(status, returned)


class Routes(list[Route[Endpoint]]):
    """The routes of a group: a tag of the OpenAPI document, a section of the page."""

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
        """Returns a decorator that adds a route to its endpoint.

        Without ``returns``, the endpoint's type is that of the body. ``status`` is 200 by default,
        and 204 without a body. The query parameters of ``routing`` are appended to ``query``.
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

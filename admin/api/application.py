"""The HTTP application on the admin port: finds the endpoint of a request, runs it, responds.

Each request is a task, cancelled when its client disconnects. An error becomes a response, a bug a
500 and a log line; a broken invariant ends the process.
"""

import asyncio
from contextlib import aclosing
from functools import partial
from urllib.parse import urlencode, urlsplit

import msgspec

from perdure.admin.api import unsupported
from perdure.admin.api.auth import (
    access,
    api_keys,
    identity_sources,
    session,
    sign_in,
    token_explanation,
)
from perdure.admin.api.auth import audit as audit_endpoints
from perdure.admin.api.cluster import (
    disk,
    hosts,
    logs,
    node_changes,
    node_info,
    nodes,
    recovery,
    snapshots,
    split,
    upgrade,
    voters,
    zones,
)
from perdure.admin.api.cluster import metadata as metadata_endpoints
from perdure.admin.api.dashboard import history, in_flight, overview, query, search, views, watch
from perdure.admin.api.deployments import (
    deployments,
    removal,
    serdes,
    services,
    worker_hash_seed,
    worker_reload,
    workers,
)
from perdure.admin.api.erasure import erase, progress
from perdure.admin.api.flow_control import coalescing, limit_rules, limits, pool_members
from perdure.admin.api.http.context import Context, Endpoint, Routes, respond
from perdure.admin.api.http.forwarding import ForwardRequest
from perdure.admin.api.http.json_types import Document
from perdure.admin.api.http.payload_response import RANGE
from perdure.admin.api.http.permissions import check_invocation, check_request, names_invocation
from perdure.admin.api.http.request_fields import check_fields, check_query
from perdure.admin.api.http.request_recorder import RequestRecorder, client_address
from perdure.admin.api.http.request_warnings import RequestWarnings
from perdure.admin.api.http.requests import (
    Chunks,
    Request,
    Response,
    error_response,
    json_response,
    parse_invocation,
)
from perdure.admin.api.http.routes import Match, Route, Router
from perdure.admin.api.invocations import (
    actions,
    attempts,
    batches,
    children,
    detail,
    explanation,
    ingress_call,
    input_previews,
    inspection,
    jobs,
    listing,
    queue_position,
    repeated_calls,
    replay,
    times,
)
from perdure.admin.api.invocations.actions import FROM_ENTRY, FROM_STEP
from perdure.admin.api.objects import objects, promises, state
from perdure.admin.api.openapi.admin_document import api_document
from perdure.admin.api.triggers import (
    databases,
    hooks,
    kafka,
    schedules,
    sources,
    stream_subscriptions,
    streams,
    subscriptions,
    webhooks,
)
from perdure.admin.maintenance.cluster_status import NODE_NUMBER
from perdure.admin.ui.csrf import browser_guard
from perdure.admin.ui.site import Site
from perdure.core.errors import BodyTooLarge, PerdureError, TooManyRequests
from perdure.core.ids import partition_key_of
from perdure.core.limits import ADMIN_BODY_BYTES_MAX
from perdure.core.structured_logging import logger
from perdure.engine.commands.apply_version import RUNS
from perdure.node.access.audit_log import AuditStatistics
from perdure.node.access.authenticator import rejection_headers
from perdure.node.access.caller import ANONYMOUS, Caller
from perdure.node.access.caller_message import from_message, to_message
from perdure.node.access.permissions import PublicAccess
from perdure.node.config.enums import UiMode
from perdure.node.partition.activity import REGISTRY
from perdure.web.server import Exchange

log = logger("admin")


_OWN = Routes("node")


@_OWN.add("GET", "/openapi", permission=PublicAccess.ANY_CALLER, returns=Document)
async def get_openapi(context: Context, request: Request) -> Response:
    """Get the OpenAPI document for the admin API."""
    return json_response(200, api_document(ROUTES, request.version))


ROUTES: tuple[Route[Endpoint], ...] = (
    *node_info.ROUTES,
    *disk.ROUTES,
    *session.ROUTES,
    *overview.ROUTES,
    *in_flight.ROUTES,
    *history.ROUTES,
    *watch.ROUTES,
    *search.ROUTES,
    *deployments.ROUTES,
    *workers.ROUTES,
    *worker_reload.ROUTES,
    *worker_hash_seed.ROUTES,
    *services.ROUTES,
    *serdes.ROUTES,
    *state.ROUTES,
    *actions.ROUTES,
    *batches.ROUTES,
    *repeated_calls.ROUTES,
    *jobs.ROUTES,
    *erase.ROUTES,
    *progress.ROUTES,
    *ingress_call.ROUTES,
    *objects.ROUTES,
    *streams.ROUTES,
    *stream_subscriptions.ROUTES,
    *promises.ROUTES,
    *views.ROUTES,
    *listing.ROUTES,
    *input_previews.ROUTES,
    *detail.ROUTES,
    *explanation.ROUTES,
    *children.ROUTES,
    *times.ROUTES,
    *attempts.ROUTES,
    *replay.ROUTES,
    *inspection.ROUTES,
    *removal.ROUTES,
    *query.ROUTES,
    *schedules.ROUTES,
    *kafka.ROUTES,
    *databases.ROUTES,
    *subscriptions.ROUTES,
    *sources.ROUTES,
    *snapshots.ROUTES,
    *nodes.ROUTES,
    *hosts.ROUTES,
    *logs.ROUTES,
    *metadata_endpoints.ROUTES,
    *node_changes.ROUTES,
    *voters.ROUTES,
    *zones.ROUTES,
    *recovery.ROUTES,
    *upgrade.ROUTES,
    *split.ROUTES,
    *hooks.ROUTES,
    *webhooks.ROUTES,
    *api_keys.ROUTES,
    *access.ROUTES,
    *identity_sources.ROUTES,
    *audit_endpoints.ROUTES,
    *token_explanation.ROUTES,
    *sign_in.ROUTES,
    *limits.ROUTES,
    *coalescing.ROUTES,
    *pool_members.ROUTES,
    *queue_position.ROUTES,
    *limit_rules.ROUTES,
    *unsupported.ROUTES,
    *_OWN,
)


class AdminStatistics(msgspec.Struct, frozen=True):
    """Pending requests, responses by class of status (2, 3, 4, 5), and the audit log."""

    pending: int
    responses: dict[int, int]
    audit: AuditStatistics


class AdminApplication:
    """Handles the requests of the admin port."""

    body_bytes_max = ADMIN_BODY_BYTES_MAX

    def __init__(self, context: Context) -> None:
        config = context.config
        self._context = context
        self._recorder = RequestRecorder(context.audit)
        self._warnings = RequestWarnings()
        self._gate = context.authenticators.admin
        self._guard = browser_guard(config)
        self._router: Router[Endpoint] = Router(ROUTES)
        self._path = urlsplit(config.admin.advertised_address or "").path.rstrip("/")
        self._site: Site | None = None
        if config.ui.mode is not UiMode.OFF:
            self._site = Site(self._path, config.ui.decoder_url)
        self._tasks: set[asyncio.Task[None]] = set()
        self._responses: dict[int, int] = {}
        context.forwarder.start(self._serve)
        context.registry.on_change(partial(context.activity.change_feed.add, REGISTRY))

    def on_head(self, exchange: Exchange) -> None:
        """Responds with a page of the web UI, or identifies the caller before the body is kept."""
        self._remove_path(exchange)
        try:
            self._guard.check(exchange.method, exchange.target, exchange.headers)
            if (page := self._page(exchange)) is not None:
                self._respond(exchange, page)
            else:
                self._admit(exchange)
        except PerdureError as error:
            self._reject(exchange, error)

    def on_exchange(self, exchange: Exchange) -> None:
        """Handles a complete request of the API in a task."""
        if exchange.caller is None:  # a client of this process: no server has called ``on_head``
            self.on_head(exchange)
            if exchange.is_finished:
                return
        limit = self._context.config.admin.concurrent_requests_max
        try:
            # streams only wait
            pending = len(self._tasks) - len(self._context.activity.change_feed)
            if limit is not None and pending >= limit:
                raise TooManyRequests(
                    f"too many pending requests (the limit is {limit}): retry shortly"
                )
            request = _forward_request(exchange)
            match = self._router.match(request.method, request.target)
            self._gate.throttle.begin(exchange.caller)
        except PerdureError as error:
            self._reject(exchange, error)
            return
        task = asyncio.create_task(
            self._run(exchange, match, request), name=f"admin {exchange.target}"
        )
        self._tasks.add(task)
        task.add_done_callback(partial(self._on_done, exchange.caller))

        def on_gone() -> None:
            task.cancel()

        exchange.on_disconnect = on_gone

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        """Refuses a request with a body over the limit."""
        error = BodyTooLarge(f"the request body exceeds {self.body_bytes_max} bytes")
        self._respond(exchange, error_response(error))

    async def poll_totals(self) -> None:
        """Counts the invocations in flight of the whole cluster once a minute."""
        await in_flight.poll_forever(self._context)

    def statistics(self) -> AdminStatistics:
        audit = self._context.audit
        written = audit.statistics() if audit is not None else AuditStatistics()
        return AdminStatistics(len(self._tasks), dict(self._responses), written)

    def _admit(self, exchange: Exchange) -> None:
        """Identifies the caller, and checks its right for the path.

        Raises:
            CredentialsMissing, CredentialsRefused, RightMissing: it may not send this request.
            NotFound, MethodNotAllowed, BadRequest: there is no such route.
        """
        match, unknown = None, None
        try:
            match = self._router.match(exchange.method, exchange.target)
        except PerdureError as error:
            unknown = error
        if match is not None and match.route.permission is PublicAccess.FREE:
            exchange.caller = ANONYMOUS
            return
        caller = self._gate.admit(exchange)
        if match is None:
            assert unknown is not None
            raise unknown
        check_request(caller, match)

    def _remove_path(self, exchange: Exchange) -> None:
        """Removes the path of the advertised address, if a proxy has passed it on."""
        own = exchange.target.removeprefix(self._path)
        if own == exchange.target or own[:1] not in ("", "/", "?"):
            return
        try:
            self._router.match(exchange.method, exchange.target)  # the API has paths like /perdure
        except PerdureError:
            exchange.target = own if own.startswith("/") else f"/{own}"

    def _page(self, exchange: Exchange) -> Response | None:
        """Returns the response for a request of the web UI; None if it is for the API."""
        if self._site is None or exchange.method not in ("GET", "HEAD"):
            return None
        page = self._site.answer(exchange.target.partition("?")[0], exchange.headers)
        return None if page is None else Response(page.status, page.headers, page.body)

    def _reject(self, exchange: Exchange, error: PerdureError) -> None:
        self._recorder.reject(exchange, error)
        headers = [(b"retry-after", b"1")] if isinstance(error, TooManyRequests) else []
        self._respond(exchange, error_response(error, *headers, *rejection_headers(error)))

    async def _run(
        self, exchange: Exchange, match: Match[Endpoint], request: ForwardRequest
    ) -> None:
        try:
            response = await self._recorder.respond(
                exchange, match, partial(self._handle_or_forward, match, request, exchange)
            )
        except PerdureError as error:
            response = self._error_response(error)
        if response.chunks is None:
            self._respond(exchange, response)
        else:
            await self._stream(exchange, response, response.chunks)

    async def _handle_or_forward(
        self, match: Match[Endpoint], request: ForwardRequest, exchange: Exchange
    ) -> Response:
        gateway, forwarder = self._context.gateway, self._context.forwarder
        partition = match.partition(gateway.partition_count)
        warnings = _check_unread(match, exchange)
        if FROM_STEP.name in match.query or FROM_ENTRY.name in match.query:
            # An older leader would ignore these parameters, and restart from the beginning.
            gateway.check_version(RUNS, "reruns and retries")
        handle = partial(self._handle, match, request, exchange)
        if partition is None or (routing := match.route.routing) is None:
            response = await handle()
        else:
            forwarded = msgspec.structs.replace(request, partition=partition)
            response = await forwarder.respond(forwarded, handle, routing.extra_wait_ms)
        return self._warnings.attach(match.route, response, warnings)

    async def _serve(self, forwarded: ForwardRequest) -> Response:
        """Handles a request that was forwarded to this node, or that it could have forwarded."""
        return await self._handle(self._router.match(forwarded.method, forwarded.target), forwarded)

    async def _handle(
        self, match: Match[Endpoint], forwarded: ForwardRequest, exchange: Exchange | None = None
    ) -> Response:
        caller = exchange.caller if exchange is not None else from_message(forwarded.caller)
        request = Request(
            method=forwarded.method,
            version=match.version,
            parameters=match.parameters,
            query=match.query,
            content_type=forwarded.content_type,
            body=forwarded.body,
            accept=forwarded.accept,
            target=forwarded.target,
            headers=exchange.headers if exchange is not None else [],
            caller=caller,
            address=client_address(exchange) if exchange is not None else "",
        )
        try:
            self._check_invocation(caller, match)
            response = await respond(match.route, self._context, request)
            return self._warnings.attach(match.route, response, request.warnings)
        except PerdureError as error:
            return self._error_response(error)
        except Exception as error:  # bulkhead: one request's bug must not take the node down
            log.error("admin.request.failed", cause=error, target=forwarded.target)
            return error_response(PerdureError("internal error: see the node's log"))

    def _error_response(self, error: PerdureError) -> Response:
        """Returns the response for an error, with nodes given by name."""
        if NODE_NUMBER.search(error.message) and self._context.cluster.control_plane is not None:
            error.message = self._context.cluster.status().with_names(error.message)
        return error_response(error)

    def _check_invocation(self, caller: Caller, match: Match[Endpoint]) -> None:
        """Checks the rights of a caller with limits for the invocation that the path names.

        Raises:
            NotFound, BadRequest: it may not see the invocation, or the id is not valid.
        """
        permission = match.route.permission
        if (
            isinstance(permission, PublicAccess)
            or caller.may(permission)
            or not names_invocation(match.route)
        ):
            return
        id = parse_invocation(match.parameters["id"])
        row = self._context.gateway.store(partition_key_of(id)).invocations.get(id)
        check_invocation(caller, permission, id, row.spec.target if row is not None else None)

    async def _stream(self, exchange: Exchange, response: Response, chunks: Chunks) -> None:
        """Sends a body chunk by chunk, as fast as the client reads; a failure cuts it off."""
        self._count(response)
        exchange.begin(response.status, response.headers)
        try:
            async with aclosing(chunks):
                await _write(exchange, response.body)
                async for chunk in chunks:
                    await _write(exchange, chunk)
            exchange.end()
        except PerdureError as error:
            log.warning("admin.answer.cut", cause=error, target=exchange.target)
        except Exception as error:  # bulkhead: one request's bug must not take the node down
            log.error("admin.request.failed", cause=error, target=exchange.target)
        finally:
            exchange.abort()  # unless it has ended

    def _count(self, response: Response) -> None:
        kind = response.status // 100
        self._responses[kind] = self._responses.get(kind, 0) + 1

    def _respond(self, exchange: Exchange, response: Response) -> None:
        self._count(response)
        exchange.respond(response.status, response.headers, response.body)

    def _on_done(self, caller: Caller, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._gate.throttle.end(caller)
        if not task.cancelled():
            task.result()  # raises a broken invariant, for the event loop's exception handler


def _check_unread(match: Match[Endpoint], exchange: Exchange) -> list[str]:
    """Returns warnings about the parts of a client's request that its endpoint doesn't read.

    Raises:
        Unprocessable: one of them must not be ignored.
    """
    warnings = check_fields(match.route, exchange.body)
    # anyone could fill the log, and issuers add parameters
    if match.route.permission is PublicAccess.FREE:
        return []
    query = dict(match.query)
    if exchange.header(b"range") is not None:
        query.pop(RANGE.name, None)
    return warnings + check_query(match.route, query)


def _forward_request(exchange: Exchange) -> ForwardRequest:
    """Returns the request as it would be forwarded.

    The range of a value becomes a parameter: nodes forward few headers.
    """
    target, byte_range = exchange.target, exchange.header(b"range")
    if byte_range is not None:
        parameter = urlencode({RANGE.name: byte_range.decode("latin-1")})
        target = f"{target}{'&' if '?' in target else '?'}{parameter}"
    content_type = exchange.header(b"content-type")
    accept = exchange.header(b"accept")
    return ForwardRequest(
        0,
        exchange.method,
        target,
        content_type.decode("latin-1") if content_type is not None else None,
        accept.decode("latin-1") if accept is not None else None,
        exchange.body,
        to_message(exchange.caller),
    )


async def _write(exchange: Exchange, data: bytes) -> None:
    """Writes once the client has room; a disconnect cancels the task."""
    while not exchange.is_writable:
        capacity_freed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        exchange.on_writable = partial(_resolve, capacity_freed)
        await capacity_freed
    exchange.write(data)


def _resolve(capacity_freed: asyncio.Future[None]) -> None:
    if not capacity_freed.done():
        capacity_freed.set_result(None)

"""Audit logging for admin API requests.

A request is recorded by the node that received it, even if it is forwarded to another node.
"""

from collections.abc import Awaitable, Callable

from perdure.access.audit import REJECTED, AuditedRequest
from perdure.access.audit_log import AuditLog
from perdure.access.permissions import Permission, PublicAccess
from perdure.admin.api.http.audit_target import subject_of
from perdure.admin.api.http.context import Endpoint
from perdure.admin.api.http.requests import Response
from perdure.admin.api.http.routes import Match, Route
from perdure.core.errors import (
    CredentialsMissing,
    CredentialsRefused,
    CrossSiteRequest,
    NoRuleFits,
    PerdureError,
    RightMissing,
)
from perdure.web.exchange import Exchange

REJECTIONS = (
    CredentialsMissing,
    CredentialsRefused,
    NoRuleFits,
    RightMissing,
    CrossSiteRequest,
)
_READING_METHODS = ("GET", "HEAD")
CONFIDENTIAL = frozenset(
    {
        *("query", "get_journal_entry", "get_object", "get_attempts", "get_schedule"),
        *("list_registers", "get_register", "back_up_metadata"),
    }
)
"""IDs of operations that are audited as reads although they don't need the ``read`` permission.

Their responses may contain payloads, state, log lines or credentials.
"""


class RequestRecorder:
    """Records requests in the node's audit log, if auditing is enabled."""

    def __init__(self, audit: AuditLog | None) -> None:
        self._audit = audit

    def reject(self, exchange: Exchange, error: PerdureError) -> None:
        """Records a rejected request if it failed authentication or authorization."""
        if self._audit is not None and isinstance(error, REJECTIONS):
            self._audit.reject(_audited(exchange, REJECTED, error.code), error.http_status)

    async def respond(
        self, exchange: Exchange, match: Match[Endpoint], handle: Callable[[], Awaitable[Response]]
    ) -> Response:
        """Calls ``handle`` and audits the request. Changes are recorded before they are made.

        Raises:
            AuditUnwritable: The change couldn't be recorded, so it wasn't made.
            PerdureError: Propagated from ``handle``.
        """
        audit, operation = self._audit, match.route.operation_id
        if audit is None:
            return await handle()
        if not is_change(match.route):
            if is_read(match.route):
                audit.read(_audited(exchange, operation, match.parameters.get("service", "")))
            return await handle()
        subject = subject_of(match.parameters, match.query, exchange.body)
        audited = _audited(exchange, operation, subject)
        number = await audit.begin(audited)
        status = None
        try:
            response = await handle()
            status = response.status
            return response
        except PerdureError as error:
            status = error.http_status
            raise
        finally:
            audit.end(audited, number, status)


def is_change(route: Route[Endpoint]) -> bool:
    """Returns whether a route can modify state."""
    is_reading = route.method in _READING_METHODS or route.permission in (
        Permission.LOOK,
        Permission.READ,
    )
    return not is_reading and not isinstance(route.permission, PublicAccess)


def is_read(route: Route[Endpoint]) -> bool:
    """Returns whether a route can expose payloads, state or credentials.

    These are the only read-only routes whose successful requests are audited.
    """
    return route.permission is Permission.READ or route.operation_id in CONFIDENTIAL


def client_address(exchange: Exchange) -> str:
    """Returns the client's IP address, or "" for Unix sockets and in-process clients.

    Behind an authenticating proxy, this is the end user's address.
    """
    if exchange.client_address:
        return exchange.client_address
    peer = exchange.get_extra_info("peername")
    return str(peer[0]) if isinstance(peer, tuple) else ""


def _audited(exchange: Exchange, did: str, on: str) -> AuditedRequest:
    who = exchange.caller.name if exchange.caller is not None else ""
    return AuditedRequest(caller=who, source=client_address(exchange), operation=did, subject=on)

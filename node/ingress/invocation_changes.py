"""The ingress routes that cancel an invocation or send it a signal.

POST /perdure/invocations/{id}/cancel
POST /perdure/invocations/{id}/signals/{name}/resolve|reject
"""

from collections.abc import Callable

import msgspec

from perdure.core.errors import BadRequest, Conflict, NotFound, PerdureError, RightMissing
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import Cancel, Command, Signal
from perdure.node.access.audit import AuditedRequest
from perdure.node.access.audit_log import AuditLog
from perdure.node.access.authenticator import Authenticator, require_any_target
from perdure.node.access.caller import ANONYMOUS, Caller
from perdure.node.access.permissions import Permission
from perdure.node.ingress.awakeables import make_signal, read_value
from perdure.node.ingress.pending_requests import Pending, PendingSignal
from perdure.node.ingress.routes import INVOCATIONS, check_method, decode_segment, parse_id
from perdure.node.partition.gateway import FoundInvocation, Gateway
from perdure.web.exchange import Exchange

_FORMS = f"{INVOCATIONS}{{id}}/attach|output|status|cancel, or …/signals/{{name}}/resolve|reject"
Propose = Callable[[Command, InvocationId, Pending, Callable[[Outcome], None]], None]


class Change(msgspec.Struct, frozen=True):
    """A parsed cancel or signal request, with the permission needed to apply it."""

    id: InvocationId
    command: Cancel | Signal
    permission: Permission


class InvocationChanges:
    """Handles cancel and signal requests.

    The ingress supplies ``begin``, which tracks a pending request, and ``propose``, which submits a
    command.
    """

    def __init__(
        self,
        gateway: Gateway,
        gate: Authenticator,
        audit: Callable[[], AuditLog | None],
        begin: Callable[[Exchange], PendingSignal],
        propose: Propose,
    ) -> None:
        self._gateway = gateway
        self._gate = gate
        self._audit = audit
        self._begin = begin
        self._propose = propose

    def on_exchange(self, exchange: Exchange) -> None:
        """Cancels or signals the invocation named in the URL, if the caller is authorized.

        Raises:
            PerdureError: The request is rejected.
        """
        check_method(exchange.method, "POST")
        change = parse_change(exchange)
        self._check_caller(exchange.caller, change.permission)
        pending = self._begin(exchange)

        def on_found(invocation: FoundInvocation | PerdureError | None) -> None:
            rejection = find_rejection(change, invocation, exchange.caller)
            if rejection is not None:
                pending.reject(rejection)
                return
            if isinstance(change.command, Cancel):
                self._note_cancel(exchange, change.id)
            # An error that carries the ID means that the outcome is unknown.
            pending.id = change.id
            self._propose(change.command, change.id, pending, pending.on_applied)

        self._gateway.look_up(change.id, on_found)

    def _check_caller(self, caller: Caller, permission: Permission) -> None:
        """Rejects a caller who may not make this change to any invocation.

        Raises ``RightMissing`` if the caller lacks ``permission`` entirely. An anonymous caller
        gets the same error for cancelling through a port that is open to other machines.
        """
        is_exposed = not (self._gate.is_local or self._gate.is_closed)
        if caller is ANONYMOUS and is_exposed and permission is Permission.ACT:
            raise RightMissing(
                "anonymous callers can't do this, because they could cancel other callers' "
                "invocations: send an API key with the `act` permission"
            )
        require_any_target(caller, permission)

    def _note_cancel(self, exchange: Exchange, invocation: InvocationId) -> None:
        audit = self._audit()
        if audit is not None:
            audited = AuditedRequest(
                caller=exchange.caller.name,
                source=exchange.client_address or exchange.remote,
                operation="cancel_invocation",
                subject=format_invocation_id(invocation),
            )
            audit.note(audited, 202)


def parse_change(exchange: Exchange) -> Change:
    """Parses a cancel or signal request.

    Raises:
        BadRequest: The path is unknown, or the id or value is malformed.
    """
    path = exchange.target.partition("?")[0].removeprefix(INVOCATIONS).rstrip("/")
    match path.split("/"):
        case [id_text, "cancel"]:
            target = parse_id(id_text)
            return Change(target, Cancel(target), Permission.ACT)
        case [id_text, "signals", raw_name, "resolve" | "reject" as verb] if raw_name:
            target, name, body = parse_id(id_text), decode_segment(raw_name), exchange.body
            if verb == "resolve":
                kind = (exchange.header(b"content-type") or b"").decode("latin-1")
                body = read_value(body, kind)
            signal = make_signal(target, name, verb == "resolve", body)
            return Change(target, signal, Permission.COMPLETE)
    raise BadRequest(f"bad path: expected {_FORMS}")


def find_rejection(
    change: Change, invocation: FoundInvocation | PerdureError | None, caller: Caller
) -> PerdureError | None:
    """Returns the error for a cancel or signal request, or None if the request can proceed.

    The target invocation must exist, be unfinished, and be covered by the caller's permissions.
    ``invocation`` is the result of the lookup. A lookup error is returned unchanged.
    """
    if isinstance(invocation, PerdureError):
        return invocation
    id_text = format_invocation_id(change.id)
    if invocation is not None:
        target = invocation.target
        if caller.may(change.permission, target.service, target.handler, target.key):
            return Conflict(f"{id_text} has completed") if invocation.result is not None else None
    # Unauthorized callers get the same error, so they can't learn that the invocation exists.
    return NotFound(f"there is no invocation {id_text}, or its result has expired")

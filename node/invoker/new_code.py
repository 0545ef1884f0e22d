"""Decides whether an invocation may wait for new code if its worker can't run it.

A caller that was deployed before the workers may send an input that they reject, or enqueue a
Django task that they lack. Only the worker can detect that, so each eligible attempt is offered a
retry delay to use instead of failing.
"""

from perdure.core.ids import InvocationId
from perdure.core.limits import NEW_CODE_WAIT_MS
from perdure.engine.invocations.callers import has_waiting_handler
from perdure.engine.tables.invocations import HandlerKind, Invoked
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.interfaces import SessionPorts
from perdure.node.invoker.retries import RETRY_DELAY_KEEPS_SLOTS_MS
from perdure.node.registry.catalogue import Route
from perdure.node.registry.model import Registry
from perdure.proto import service_pb2 as pb
from perdure.proto.input_declarations import SENDER_HEADER, is_same

# A deploy ends the delay early, and retries count towards rate limits, so they should be rare.
_DELAY_MS_MAX = 300_000
# These hold no lock. Django tasks run in a shared handler.
_KINDS = (HandlerKind.SERVICE, HandlerKind.SHARED)
_HEADER_BYTES = SENDER_HEADER.encode()


def offer_delay_ms(
    ports: SessionPorts, id: InvocationId, row: Invoked, route: Route, now_ms: int
) -> int:
    """Returns the retry delay for an attempt that needs new code, or 0 if it must fail instead.

    The delay is always long enough for the invocation to release its slots in pools.
    """
    spec, progress = row.spec, row.progress
    waited_ms = now_ms - progress.started_at_ms
    if spec.target.kind not in _KINDS or spec.run is not None or waited_ms >= NEW_CODE_WAIT_MS:
        return 0
    if ports.has_waiting_client(id) or has_waiting_handler(ports.store, id, spec, progress):
        return 0
    # The worker recognizes its own declaration, so only earlier ones have to be looked up.
    if len(route.inputs) > 1 and _has_older_sender(ports.store, id, route, spec.created_at_ms):
        return 0
    if waited_ms <= RETRY_DELAY_KEEPS_SLOTS_MS:
        return RETRY_DELAY_KEEPS_SLOTS_MS
    # A deploy restarts the backoff, because the attempt that it triggers may reach an old worker.
    deployed_ms_ago = now_ms - _deployed_at_ms(ports.catalogue().registry, route)
    delay_ms = min(waited_ms, deployed_ms_ago, _DELAY_MS_MAX, NEW_CODE_WAIT_MS - waited_ms)
    return max(delay_ms, RETRY_DELAY_KEEPS_SLOTS_MS)


def _deployed_at_ms(registry: Registry, route: Route) -> int:
    """Returns when the handler last got a new version, or returned to another input declaration."""
    latest = registry.deployments.get(registry.latest.get(route.service.name, ""))
    changed_at_ms = route.inputs[-2].until_ms if len(route.inputs) > 1 else 0
    return max(changed_at_ms, latest.created_at_ms if latest is not None else 0)


def _has_older_sender(
    store: PartitionStore, id: InvocationId, route: Route, accepted_at_ms: int
) -> bool:
    """Returns whether the sender's declaration predates or equals the one that accepted the call.

    Being registered isn't enough: a worker that runs with ``--only`` also registers the new code
    of services whose own workers haven't been updated yet.
    """
    entry = store.journal.get(id, index_suffix(0))
    if entry is None or _HEADER_BYTES not in entry.payload:
        return False
    headers = pb.InputCommandMessage.FromString(entry.payload).headers
    sent = next((each.value for each in headers if each.key == SENDER_HEADER), "")
    accepted = route.declared_input(accepted_at_ms)
    for former in route.inputs:
        if is_same(sent, former.declared):
            return True
        if former.declared == accepted:
            break
    return False

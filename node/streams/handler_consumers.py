"""Runs handlers as stream consumers, with one invocation per *wake* (a new-content notification).

The node that calls the handler renews the lease until the invocation completes. If that node stops,
the lease expires and another node redelivers the wake. The idempotency key is unchanged, so the
second delivery attaches to the existing invocation.
"""

import asyncio
from contextlib import suppress

import msgspec

from perdure.core.errors import BadRequest, NotFound, PerdureError
from perdure.core.limits import SUBSCRIPTION_RETRY_MS
from perdure.engine.tables.invocations import HandlerKind
from perdure.node.builtin.call import TerminalError
from perdure.node.builtin.node_calls import NodeCalls
from perdure.node.registry.calls import HANDLER_PREFIX, parse_handler_path
from perdure.node.registry.catalogue import Catalogue
from perdure.node.streams.notifier import Delivery
from perdure.node.streams.subscription_messages import Report
from perdure.node.streams.subscription_names import SERVICE, id_of
from perdure.node.streams.subscription_state import StreamLink, Subscription

_REPORTS_PER_LEASE = 3


class HandlerNotice(msgspec.Struct):
    """The input to a consumer handler, which lists the streams that have new content.

    It has the same fields as a webhook's ``Notification``, minus the callback URL and token.
    """

    subscription_id: str
    wake_id: str
    generation: int
    streams: list[StreamLink]


def find_handler_problem(url: str, catalogue: Catalogue) -> str | None:
    """Validates a ``service://`` consumer URL. Returns an error message, or None if it is valid."""
    try:
        service, _, handler = parse_handler_path(url.removeprefix(HANDLER_PREFIX), catalogue)
    except (BadRequest, NotFound) as error:
        return error.message
    route = catalogue.latest(service, handler)
    if route is None or route.is_engine_only:
        return f"there is no handler {service}/{handler}"
    if route.handler.kind == HandlerKind.WORKFLOW_RUN:
        return f"{url} runs only once per workflow: choose another handler"
    return None


async def run_worker(
    calls: NodeCalls, key: str, subscription: Subscription, delivery: Delivery
) -> None:
    """Calls a consumer handler, and reports the outcome to the subscription identified by ``key``.

    The lease is renewed while the handler runs, so that the notification isn't redelivered.
    """
    work = asyncio.create_task(_call(calls, key, subscription, delivery))
    pause_s = subscription.spec.lease_ttl_ms / _REPORTS_PER_LEASE / 1000
    try:
        while not (await asyncio.wait({work}, timeout=pause_s))[0]:
            await _report(calls, key, Report(delivery.wake_id, is_running=True))
        await _report(calls, key, work.result())
    finally:
        work.cancel()


async def _call(
    calls: NodeCalls, key: str, subscription: Subscription, delivery: Delivery
) -> Report:
    """Invokes the handler and returns its outcome, retrying transient errors."""
    url = subscription.spec.url
    notice = HandlerNotice(id_of(key), delivery.wake_id, delivery.generation, delivery.streams)
    wake = f"{key}@{subscription.created_at_ms}/{delivery.generation}"
    while True:
        try:
            path, body = url.removeprefix(HANDLER_PREFIX), msgspec.json.encode(notice)
            await calls.call_once(path, body, wake)
        except TerminalError as error:
            return Report(delivery.wake_id, f"{url} has failed: {error}")
        except (BadRequest, NotFound) as error:
            return Report(delivery.wake_id, f"{url}: {error.message}")
        except PerdureError:  # a partition is temporarily without a leader
            await asyncio.sleep(SUBSCRIPTION_RETRY_MS / 1000)
        else:
            read = {link.path: link.tail_offset for link in delivery.streams}
            return Report(delivery.wake_id, offsets=read, done=True)


async def _report(calls: NodeCalls, key: str, report: Report) -> None:
    with suppress(PerdureError):  # the lease will expire, and the redelivery will find the result
        await calls.send(SERVICE, key, "report", msgspec.json.encode(report))

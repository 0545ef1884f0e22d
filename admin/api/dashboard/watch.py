"""A stream of server-sent events that tells the web UI when to reload its data."""

import asyncio
from collections.abc import AsyncGenerator

import msgspec

from perdure.access.authenticator import check_permission
from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request, Response, parse_invocation
from perdure.admin.api.invocations.listing import read_by_id
from perdure.core.errors import BadRequest, TooManyRequests
from perdure.core.ids import InvocationId
from perdure.core.limits import WATCH_STREAMS_MAX
from perdure.node.partition.change_feed import ChangeFeed, PageSubscription, Topic

# Change notifications are batched for this long, with a pause after each batch.
NOTIFICATIONS_BATCH_MS = 250
NOTIFICATIONS_PAUSE_MS = 500
# On an idle stream, a comment at this interval keeps proxies from closing it.
WATCH_COMMENT_MS = 15_000


_TOPICS_MAX = 100
_ALONE = ("overview", "cluster", "registry")
_NAMED = ("invocation", "service", "job")
# These topics change with every invocation, so under load they are sent about every five seconds.
_TOTALS = ("overview", "service")
_TOTALS_PAUSE_MS_MAX = 4_000
_HEADERS = [
    (b"content-type", b"text/event-stream"),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),
]
_ENCODE = msgspec.json.Encoder().encode

TOPICS = parameters.text(
    "topics",
    "The topics to watch, separated by commas: `overview`, `cluster`, `registry`, "
    "`invocation:ID`, `service:NAME`, `job:ID`.",
)
ROUTES = Routes("reading")


@ROUTES.add(
    "GET",
    "/perdure/watch",
    permission=Permission.LOOK,
    is_filtered=True,
    query=(TOPICS,),
    meaning="A stream of events (`text/event-stream`).",
    errors=(400, 429),
)
async def watch(context: Context, request: Request) -> Response:
    """Stream change notifications for the given topics as server-sent events.

    Each event identifies what changed, such as `{"topic": "service", "name": …}`. `{"topic":
    "reset"}` means that anything may have changed. Changes in partitions led by other nodes may not
    produce an event.
    """
    topics = [_parse_topic(text) for text in (request.get(TOPICS) or "").split(",") if text]
    if not 0 < len(topics) <= _TOPICS_MAX:
        raise BadRequest(f"query parameter 'topics': specify 1 to {_TOPICS_MAX} topics")
    if len(context.activity.change_feed) >= WATCH_STREAMS_MAX:
        raise TooManyRequests(
            f"the limit of {WATCH_STREAMS_MAX} watch streams has been reached: poll instead"
        )
    topics = await _visible(context, request.caller, topics)
    return Response(
        200, list(_HEADERS), b": watching\n\n", events(context.activity.change_feed, topics)
    )


async def _visible(context: Context, caller: Caller, topics: list[Topic]) -> list[Topic]:
    """Returns ``topics`` without the invocations that the caller isn't allowed to see.

    Raises:
        RightMissing: The caller isn't allowed to see one of the requested services.
    """
    viewer = limited_viewer(caller)
    if viewer is None:
        return topics
    ids = list[InvocationId]()
    for topic in topics:
        if topic.topic == "service" and not caller.has_partial_access(Permission.LOOK, topic.name):
            check_permission(caller, Permission.LOOK, topic.name)
        if topic.topic == "invocation":
            ids.append(parse_invocation(topic.name))
    known, _ = await read_by_id(context, ids, viewer)
    return [topic for topic in topics if topic.topic != "invocation" or topic.name in known]


async def events(change_feed: ChangeFeed, topics: list[Topic]) -> AsyncGenerator[bytes, None]:
    """Yields change notifications as server-sent events, with keep-alive comments when idle.

    Notifications are sent in batches. The ``overview`` and ``service`` topics change with every
    invocation, so they are throttled: the longer they keep changing, the longer the delay between
    batches. A change to any other topic cuts the delay short.
    """
    changed, is_urgent = asyncio.Event(), asyncio.Event()

    def on_change(topic: Topic) -> None:
        changed.set()
        if topic.topic not in _TOTALS:
            is_urgent.set()

    subscription = PageSubscription(topics, on_change)
    change_feed.subscribe(subscription)
    more_ms = 0
    try:
        while not change_feed.is_closed:
            if not changed.is_set():
                more_ms = 0
                if not await _happens(changed, WATCH_COMMENT_MS):
                    yield b": nothing new\n\n"
                    continue
            await asyncio.sleep(NOTIFICATIONS_BATCH_MS / 1000)
            changed.clear()
            is_urgent.clear()
            taken = change_feed.take(subscription)
            yield b"".join(b"data: %b\n\n" % _ENCODE(topic) for topic in taken)
            await asyncio.sleep(NOTIFICATIONS_PAUSE_MS / 1000)
            await _happens(is_urgent, more_ms)
            more_ms = min(2 * more_ms + NOTIFICATIONS_PAUSE_MS, _TOTALS_PAUSE_MS_MAX)
    finally:
        change_feed.unsubscribe(subscription)


async def _happens(event: asyncio.Event, within_ms: int) -> bool:
    """Waits for an event, and returns False on timeout."""
    try:
        async with asyncio.timeout(within_ms / 1000):
            await event.wait()
    except TimeoutError:
        return False
    return True


def _parse_topic(text: str) -> Topic:
    kind, _, name = text.strip().partition(":")
    if kind not in (_NAMED if name else _ALONE):
        raise BadRequest(
            f"query parameter 'topics': {text!r} is not one of {', '.join(_ALONE)}, "
            f"{', '.join(f'{kind}:NAME' for kind in _NAMED)}"
        )
    return Topic(kind, name)

"""Lets message handlers, which can't await, respond to a request from a background task."""

from collections.abc import Awaitable

from perdure.cluster.protocol.message_codec import Message
from perdure.cluster.transport.interface import Respond
from perdure.core.errors import PerdureError, ResponseLost
from perdure.core.structured_logging import logger
from perdure.core.task_set import TaskSet

log = logger("fabric")


class DeferredResponses:
    """Runs background tasks, and sends each task's result as a response."""

    def __init__(self) -> None:
        self._tasks = TaskSet()

    def start(self, work: Awaitable[Message], respond: Respond) -> None:
        """Runs ``work`` in a background task, and passes its result or error to ``respond``."""
        self._tasks.start(respond_with(work, respond))

    def close(self) -> None:
        """Cancels the remaining work without sending responses."""
        self._tasks.cancel()


async def respond_with(work: Awaitable[Message], respond: Respond) -> None:
    """Awaits ``work``, and responds with its result or error."""
    try:
        result = await work
    except PerdureError as error:
        respond(error)
    except Exception as failure:  # bulkhead: a bug fails only its own request
        log.error("fabric.answer.failed", cause=failure)
        respond(ResponseLost("the other node had an internal error: see its log"))
    else:
        respond(result)

"""Responses that take time to produce: message handlers are plain functions and must not wait."""

from collections.abc import Awaitable

from perdure.cluster.protocol.message_codec import Message
from perdure.cluster.transport.interface import Respond
from perdure.core.errors import PerdureError, ResponseLost
from perdure.core.structured_logging import logger
from perdure.core.task_set import TaskSet

log = logger("fabric")


class DeferredResponses:
    """Runs the work behind pending responses, and sends each response when its work is done."""

    def __init__(self) -> None:
        self._tasks = TaskSet()

    def start(self, work: Awaitable[Message], respond: Respond) -> None:
        """Sends the result of ``work`` as the response, or the ``PerdureError`` that it raises."""
        self._tasks.start(respond_with(work, respond))

    def close(self) -> None:
        """Cancels the remaining work without sending responses."""
        self._tasks.cancel()


async def respond_with(work: Awaitable[Message], respond: Respond) -> None:
    """Sends the result of ``work`` as the response, or why there is none."""
    try:
        result = await work
    except PerdureError as error:
        respond(error)
    except Exception as failure:  # bulkhead: a bug fails only its own request
        log.error("fabric.answer.failed", cause=failure)
        respond(
            ResponseLost(
                "an internal error prevented the response: see the log of the requested node"
            )
        )
    else:
        respond(result)

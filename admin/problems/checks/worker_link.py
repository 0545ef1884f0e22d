"""Sends the items of a check to one of the version's workers, and moves on if that one fails."""

import asyncio
from contextlib import suppress

import msgspec

from perdure.admin.problems.checks.scopes import Scope
from perdure.admin.problems.node_components import NodeComponents
from perdure.core.limits import CHECK_REPLAY_MS
from perdure.core.retry import Backoff
from perdure.node.registry.discovery_protocol import DiscoveryResponse, Endpoint
from perdure.proto.check import Item, Survey
from perdure.proto.check_exchange import CHECK_MEDIA_TYPE, CheckReply, CheckRequest
from perdure.proto.inspection_exchange import INSPECT_PATH

# The requests of other nodes may be ahead in the worker's queue.
_RESPONSE_MS = 6 * CHECK_REPLAY_MS
_RETRY_MS_INITIAL, _RETRY_MS_MAX = 100, 30_000


class CheckRefused(Exception):
    """The worker can't check anything. The message can follow the word "because"."""

    def __init__(self, reply: CheckReply) -> None:
        super().__init__(reply.refusal)
        self.is_off = reply.is_off


class WorkerLink:
    """Stays with one worker for as long as it responds, because another has to import again."""

    def __init__(self, node: NodeComponents, scope: Scope) -> None:
        self.problem = ""  # why the current request is delayed
        self.refused_by = ""
        self._node = node
        self._scope = scope
        self._endpoint = Endpoint(uri=node.registry.registry.deployments[scope.deployment].uri)
        self._current = self._failed = ""

    async def check(self, items: list[Item], survey: Survey | None = None) -> CheckReply:
        """Returns the results for the first items or a survey, retrying until a worker responds.

        Raises:
            CheckRefused: The worker can't or won't run the check.
        """
        body = msgspec.msgpack.encode(CheckRequest(items, self._scope.trial, survey))
        backoff = Backoff(_RETRY_MS_INITIAL, _RETRY_MS_MAX)
        while (reply := await self._request(body)) is None:
            self.problem, self._failed, self._current = "waiting for a worker", self._current, ""
            await asyncio.sleep(backoff.next_delay_ms() / 1000)
        self.problem = ""
        if reply.refusal:
            self.refused_by = self._current
            raise CheckRefused(reply)
        return reply

    async def _request(self, body: bytes) -> CheckReply | None:
        self._current = self._current or self._scope.worker or self._choose()
        if not self._current:
            return None
        response = await self._node.discovery.request(
            self._endpoint,
            "POST",
            INSPECT_PATH,
            [(b"content-type", CHECK_MEDIA_TYPE)],
            body,
            worker_id=self._current,
            timeout_ms=_RESPONSE_MS,
        )
        if not isinstance(response, DiscoveryResponse) or response.status >= 500:
            return None
        if response.status == 200:
            with suppress(msgspec.DecodeError):
                return msgspec.msgpack.decode(response.body, type=CheckReply)
        return CheckReply(
            refusal=f"the worker sent an invalid response ({response.status})", is_off=True
        )

    def _choose(self) -> str:
        """Prefers the lowest ID, so that all nodes tend to share one worker's process."""
        avoided = {self._failed, *(each.id for each in self._node.unresponsive_processes())}
        workers = (each for each in self._node.processes() if not each.is_draining)
        ids = (each.id for each in workers if each.deployment == self._scope.deployment)
        return min(ids, key=lambda id: (id in avoided, id), default="")

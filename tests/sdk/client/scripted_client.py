"""A client whose responses come from a script, in virtual time."""

from types import SimpleNamespace

import pytest

from perdure import Client, Service, SyncClient
from perdure.sdk.client import async_client, transport
from perdure.sdk.client.sync_client import InlineRunner
from perdure.web.buffered_response import WholeResponse, timed_out
from perdure.web.request_stream import StreamFailure

shop = Service("Shop", elsewhere=True)
RESULT = WholeResponse(200, [(b"stream-next-offset", b"1"), (b"stream-closed", b"true")], b"[7]")
HEALTHY = WholeResponse(200, [], b'{"services": []}')
LOST = StreamFailure("lost", "closed")
REFUSED = StreamFailure("connect", "connection refused")


@shop.handler
async def count() -> list[int]: ...


class ScriptedClient(Client):
    """Gets each response after its delay in seconds, and the last one repeatedly."""

    def __init__(self, script, checks):
        super().__init__()
        self.checks, self.check_count = [*checks], 0
        self.script, self.seconds, self.requests = [*script], 0, []
        self._transport.exchange, self._transport.pause = self._exchange, self._pause
        self.sync = SyncClient(client=self, runner=InlineRunner())

    async def _exchange(self, sender, method, target, headers, body, timeout_s):
        script = self.checks if target == "/restate/health" else self.script
        if script is self.script:
            self.requests.append((target, dict(headers).get(b"idempotency-key")))
        else:
            self.check_count += 1
        delay, response = script.pop(0) if len(script) > 1 else script[0]
        if timeout_s is not None and timeout_s < delay:
            delay, response = timeout_s, timed_out(timeout_s)
        self.seconds += delay
        return response

    async def _pause(self, seconds):
        self.seconds += seconds


@pytest.fixture
def scripted(monkeypatch):
    def connect(*script, checks=((0, HEALTHY),)):
        client = ScriptedClient(script, checks)
        clock = SimpleNamespace(monotonic=lambda: client.seconds, now_ms=lambda: 0)
        monkeypatch.setattr(async_client, "SystemClock", lambda: clock)
        monkeypatch.setattr(transport, "SystemClock", lambda: clock)
        return client

    return connect


def page(status, body=b"<h1>Error</h1>"):
    return WholeResponse(status, [], body)


every_wait = pytest.mark.parametrize(
    "wait",
    [
        lambda client: client.call(count),
        lambda client: client.invocation(count, "inv_1").result(),
        lambda client: [*client.invocation(count, "inv_1").stream()],
    ],
)

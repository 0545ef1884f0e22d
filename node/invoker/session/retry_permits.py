"""Makes step retries obey the rate limits and holds of the invocation's pools.

A worker retries a failed step without starting a new attempt of the invocation, so it asks the node
for a *permit* first.
"""

import msgspec

from perdure.core.timer import Timer
from perdure.engine.commands.effects import RequestPermit
from perdure.engine.pools.rules import has_rate_limit
from perdure.engine.pools.shared_pools import entry_order
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.pools import innermost_pools
from perdure.node.invoker.attempt_stream import AttemptStream
from perdure.node.invoker.interfaces import Session

# Requests are repeated at this interval, because a pool may forget them after data loss.
REPEAT_MS = 60_000
# The delay before repeating a request that the log has rejected.
REJECTED_MS = 1_000


class AwaitedPermit(msgspec.Struct, frozen=True):
    """Describes a failed step that is waiting for a pool's permission to retry.

    A pool delays retries to enforce its rate limit, or because it is temporarily paused. If
    ``has_rate_limit`` is false, a pause is the only possible cause.
    """

    step: str
    pool: str
    has_rate_limit: bool
    since_ms: int


class RetryPermits:
    """Tracks an attempt's request for permission to retry a step.

    The invocation's pools are asked one at a time, and each of them must grant the request.
    """

    def __init__(self, session: Session, attempt: AttemptStream, flow: FlowControl) -> None:
        self._session = session
        self._attempt = attempt
        self._flow = flow
        self._pools: list[str] = []  # the pools that have yet to grant the request
        self._step = ""
        self._since_ms = 0
        self._timer = Timer()

    @property
    def awaited(self) -> AwaitedPermit | None:
        if not self._pools:
            return None
        is_rated = has_rate_limit(self._session.ports.store.ruleset, self._pools[0])
        return AwaitedPermit(self._step, self._pools[0], is_rated, self._since_ms)

    def request(self, step: str) -> None:
        """Requests a permit to retry ``step``. An empty ``step`` cancels a pending request."""
        self._step = step
        if not step:
            self.close()
        elif not self._pools:
            flow, ruleset = self._flow, self._session.ports.store.ruleset
            # A scope can't be put on hold, so it matters only if it has a rate limit.
            scope = innermost_pools(flow)[:1] if flow.scope else ()
            self._pools = [pool for pool in scope if has_rate_limit(ruleset, pool)]
            self._pools += entry_order(ruleset, flow.pools)
            self._since_ms = self._session.ports.clock.now_ms()
            self._continue()

    def on_granted(self, pool: str) -> None:
        if self._pools and self._pools[0] == pool:
            del self._pools[0]
            self._continue()

    def close(self) -> None:
        self._pools = []
        self._timer.cancel()

    def _continue(self) -> None:
        if not self._pools:
            self._timer.cancel()
            self._attempt.permit_retry()
            return
        self._timer.start(REPEAT_MS / 1000, self._continue)
        if not self._session.propose([RequestPermit(self._pools[0])], lambda outcome: None):
            self._timer.start(REJECTED_MS / 1000, self._continue)

"""Decides how long a client keeps retrying one request.

A request normally gets three attempts, so that a server that is down is reported promptly. There
are two exceptions. A wait that may have hit a proxy's timeout is resumed any number of times,
provided that the server answers a health check. And once a node has reported that it is cut off,
the limit is a deadline, because a load balancer may refuse connections until the cluster recovers.

The first few connections that fail immediately don't count as attempts. A load balancer keeps
choosing a dead node until its next probe, and only a new connection can reach another one.
"""

from perdure.core.limits import CUT_OFF_HOLD_MS, ROUTE_TIMEOUT_MS
from perdure.proto.error_source import CUT_OFF_HEADER, find_source
from perdure.web.buffered_response import WholeResponse
from perdure.web.request_stream import StreamFailure

_TRIES = 3
# With one of three nodes dead, a random choice fails all 12 tries of one request in 500,000.
_RECONNECTS_MAX = 9
_PAUSE_S, _PAUSE_S_MAX = 0.2, 1.0
# The share of the timeout for the first attempt. The retry may reach another node.
_FIRST_SHARE = 1 / 3
# An outage is tolerated for as long as a partition without a leader is.
_OUTAGE_S = _TRIES * ROUTE_TIMEOUT_MS / 1000
# A failure that comes sooner than this isn't a timeout.
_IMMEDIATE_S = 0.25
# How proxies report a read timeout, or a node that has restarted. 524 is Cloudflare's.
_TIMEOUT_STATUSES = (408, 502, 503, 504, 524)
# Until then, any other status is a refusal of the request, which a health check can't detect. After
# that, it may be a custom error page for a timeout.
_REFUSAL_S_MAX = 5.0
# The minimum time for which health checks may time out, so that a wait outlasts a failover.
_SILENCE_S_MIN = ROUTE_TIMEOUT_MS / 1000


class Retries:
    """The retry state of one request. All times are monotonic, in seconds.

    ``is_wait`` is true if a healthy server holds the request until an invocation makes progress.
    """

    def __init__(self, now: float, timeout_s: float | None, may_repeat: bool, is_wait: bool):
        # The next attempt's timeout, excluding the time for which a healthy server holds it.
        self.timeout_s = timeout_s * _FIRST_SHARE if timeout_s and may_repeat else timeout_s
        self._total_s = timeout_s
        self._is_wait = is_wait
        self._started_at = self._attempted_at = now
        self._failures = self._timeouts = self._reconnects = 0
        self._deadline: float | None = None
        self._silence_s = max(timeout_s or 0, _SILENCE_S_MIN)
        self.check_timeout_s = self._silence_s / _TRIES

    def needs_check(self, response: WholeResponse | StreamFailure, now: float) -> bool:
        """Returns whether a failure may be a proxy's timeout, which calls for a health check.

        A proxy reports a slow handler and a server that is down in the same way.
        """
        held_s = now - self._attempted_at
        if not self._is_wait or held_s < _IMMEDIATE_S:
            return False
        if isinstance(response, StreamFailure):  # a TCP proxy can only close the connection
            return response.kind == "lost"
        if find_source(dict(response.headers), response.body) != "proxy":
            return False
        return response.status in _TIMEOUT_STATUSES or held_s >= _REFUSAL_S_MAX

    def start_checks(self, now: float) -> None:
        """Gives the health checks their own attempts and their own time limit."""
        self._started_at = self._attempted_at = now
        self._failures = self._reconnects = 0

    def on_check_failure(self, check: WholeResponse | StreamFailure, now: float) -> float | None:
        """Returns the delay before the next health check, or None if the client should give up."""
        if self._take_reconnect(check, now):
            return 0
        self._failures += now - self._attempted_at < _IMMEDIATE_S
        pause_s = min(_PAUSE_S * self._failures, _PAUSE_S_MAX)
        self._attempted_at = now + pause_s
        is_outage = self._deadline is not None and now < self._deadline
        is_down = self._failures >= _TRIES or now - self._started_at >= self._silence_s
        return None if is_down and not is_outage else pause_s

    def resume(self, now: float) -> None:
        """Forgets all failures, because the server has answered a health check."""
        self._attempted_at, self._deadline = now, None
        self._failures = self._timeouts = self._reconnects = 0

    def on_failure(self, response: WholeResponse | StreamFailure, now: float) -> float | None:
        """Returns the delay before the next attempt, or None if the client should give up."""
        if self._take_reconnect(response, now):
            return 0
        held_s, self._attempted_at = now - self._attempted_at, now
        self._failures += 1
        if held_s > _OUTAGE_S / 2:  # no node holds a request this long during an outage
            self._deadline = None
        is_cut_off = isinstance(response, WholeResponse) and CUT_OFF_HEADER in response.headers
        if is_cut_off and self._deadline is None:
            self._deadline = now + _OUTAGE_S - CUT_OFF_HOLD_MS / 1000
            if self._total_s and not self._is_wait:
                self._deadline = min(self._deadline, self._started_at + self._total_s)
        pause_s = min(_PAUSE_S * self._failures, _PAUSE_S_MAX)
        if self._total_s and isinstance(response, StreamFailure) and response.kind == "timeout":
            self._timeouts += 1
            self.timeout_s, pause_s = self._total_s * (1 - _FIRST_SHARE), 0
        self._attempted_at += pause_s
        if self._deadline is None:
            return pause_s if self._failures < _TRIES and self._timeouts < 2 else None
        left_s = self._deadline - self._attempted_at
        if self.timeout_s and not self._is_wait:
            self.timeout_s = min(self.timeout_s, left_s)
        return pause_s if left_s > 0 else None

    def _take_reconnect(self, response: WholeResponse | StreamFailure, now: float) -> bool:
        """Uses up one reconnection, if any is left and the connection has failed immediately."""
        if not isinstance(response, StreamFailure) or response.kind in ("timeout", "broken"):
            return False
        if now - self._attempted_at >= _IMMEDIATE_S or self._reconnects == _RECONNECTS_MAX:
            return False
        self._attempted_at = now
        self._reconnects += 1
        return True

"""Decides how long a client keeps retrying one request.

A request normally gets three attempts, so that a server that is down is reported promptly. There
are two exceptions. A wait that a proxy has ended is resumed any number of times. And once a node
has reported that it is cut off, the limit is a deadline, because a load balancer may refuse
connections until the cluster has recovered.
"""

from perdure.core.limits import CUT_OFF_HOLD_MS, ROUTE_TIMEOUT_MS
from perdure.proto.error_source import CUT_OFF_HEADER, find_source
from perdure.web.buffered_response import WholeResponse
from perdure.web.request_stream import StreamFailure

_TRIES = 3
_PAUSE_S, _PAUSE_S_MAX = 0.2, 1.0
# The share of the timeout for the first attempt. The retry may reach another node.
_FIRST_SHARE = 1 / 3
# An outage is tolerated for as long as a partition without a leader is.
_OUTAGE_S = _TRIES * ROUTE_TIMEOUT_MS / 1000
_TIMEOUT_STATUSES = (408, 504, 524)
# A failure that comes sooner than this isn't a read timeout.
_READ_TIMEOUT_S_MIN = 0.25
# Some proxies report a read timeout as a 502 or 503. So do those that can't reach the server, but
# they usually find out within three seconds.
_AMBIGUOUS_TIMEOUT_S_MIN = 5.0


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
        self._failures = self._timeouts = 0
        self._deadline: float | None = None

    def on_failure(self, response: WholeResponse | StreamFailure, now: float) -> float | None:
        """Returns the delay before the next attempt, or None if the client should give up."""
        held_s, self._attempted_at = now - self._attempted_at, now
        if self._is_wait and _is_read_timeout(response, held_s):
            self._failures, self._timeouts, self._deadline = 0, 0, None
            return 0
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


def _is_read_timeout(response: WholeResponse | StreamFailure, held_s: float) -> bool:
    if isinstance(response, StreamFailure):  # a TCP proxy can only close the connection
        return response.kind == "lost" and held_s >= _READ_TIMEOUT_S_MIN
    is_explicit = response.status in _TIMEOUT_STATUSES
    held_s_min = _READ_TIMEOUT_S_MIN if is_explicit else _AMBIGUOUS_TIMEOUT_S_MIN
    return held_s >= held_s_min and find_source(dict(response.headers), response.body) == "proxy"

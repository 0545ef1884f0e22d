"""How a worker's clock is judged from its response to a status request."""

import pytest

from perdure.admin.problems.worker_watch import StatusResponse
from perdure.proto.worker_slots import WorkerStatus, decode_status


@pytest.mark.parametrize(
    ("requested_s", "worker_s", "received_s", "ahead_s"),
    [
        pytest.param(100, 40, 101, -60, id="behind"),
        pytest.param(100, 161, 101, 60, id="ahead"),
        pytest.param(100, 100, 160, 0, id="late response"),
        pytest.param(100, 160, 160, 0, id="late request"),
        pytest.param(100, 40, 160, -60, id="behind and late"),
        pytest.param(100, 100, 40, 0, id="node's clock set back"),
    ],
)
def test_only_a_time_outside_the_round_trip_is_an_error(
    requested_s: int, worker_s: int, received_s: int, ahead_s: int
) -> None:
    status = WorkerStatus(now_ms=worker_s * 1000)
    response = StatusResponse(requested_s * 1000, received_s * 1000, status)
    assert response.clock_ahead_ms == ahead_s * 1000


@pytest.mark.parametrize("status", [None, decode_status(b'{"running_steps": 1}')])
def test_older_worker_that_reports_no_time_has_no_error(status: WorkerStatus | None) -> None:
    assert StatusResponse(100_000, 101_000, status).clock_ahead_ms == 0

"""Futures that are combined, while the service waits live and after it was suspended."""

import pytest
from tests.compatibility.conformance.services import PYTHON_AND_TYPESCRIPT
from tests.compatibility.conformance.services_client import ServicesClient

pytestmark = PYTHON_AND_TYPESCRIPT

SERVICES = pytest.mark.parametrize("service", ["Futures", "SuspendingFutures"])
# SLOW only has to outlast the inactivity timeout. Where the order decides the result, the loser
# is NEVER if it doesn't have to finish, and LATE otherwise.
FAST, SLOW = {"ms": 1, "value": "fast"}, {"ms": 300, "value": "slow"}
LATE, NEVER = {"ms": 2_000, "value": "late"}, {"ms": 60_000}
FAILURE, LATE_FAILURE = {"ms": 1, "code": 418}, {"ms": 2_000, "code": 419}
FAILED = {"code": 418, "message": "settled"}


@pytest.mark.slow
@SERVICES
@pytest.mark.parametrize(
    ("handler", "args", "expected"),
    [
        ("all", [SLOW, FAST], {"value": ["slow", "fast"]}),
        ("all", [], {"value": []}),
        ("all", [SLOW, FAILURE], FAILED),
        ("race", [NEVER, FAST], {"value": "fast"}),
        ("race", [NEVER, SLOW, NEVER], {"value": "slow"}),
        ("race", [NEVER, FAILURE], FAILED),
        ("any", [FAILURE, SLOW], {"value": "slow"}),
        ("any", [FAILURE, LATE_FAILURE], [418, 419]),
        ("as_completed", [LATE, FAST], [1, 0]),
        ("all_or_first", [NEVER, FAST, SLOW], {"value": ["fast", "slow"]}),
        ("all_or_first", [SLOW, FAST, NEVER], {"value": "slow"}),
        ("with_timeout", {"timeout_ms": 200, "call": NEVER}, "timeout"),
        ("with_timeout", {"timeout_ms": 60_000, "call": SLOW}, {"value": "slow"}),
        ("with_timeout", {"timeout_ms": 60_000, "call": FAILURE}, FAILED),
    ],
)
def test_combined_futures(
    client: ServicesClient, service: str, handler: str, args: object, expected: object
) -> None:
    assert client.call_json(f"{service}/{handler}", args) == expected

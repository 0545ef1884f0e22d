"""Waits that providers ask for."""

from types import SimpleNamespace

import pytest

from perdure.ai.model_requests import retry_after

_NOON_MS = 1_767_355_200_000  # 2 January 2026, 12:00 UTC


@pytest.mark.parametrize(
    ("headers", "seconds"),
    [
        ({"retry-after": "30"}, 30),
        ({"retry-after": "1.5"}, 1.5),
        ({"retry-after-ms": "250", "retry-after": "1"}, 0.25),
        ({"retry-after": "Fri, 02 Jan 2026 12:01:00 GMT"}, 60),
        ({"retry-after": "Fri, 02 Jan 2026 11:59:00 GMT"}, 0),
        ({"retry-after": "-5"}, 0),
        ({"retry-after": "9" * 30}, 86_400),
        ({"retry-after": "inf"}, None),
        ({"retry-after": "soon"}, None),
        ({}, None),
    ],
)
def test_headers_set_the_delay(headers: dict[str, str], seconds: float | None) -> None:
    error = RuntimeError("busy")
    error.response = SimpleNamespace(headers=headers)  # type: ignore[attr-defined]
    assert retry_after(error, _NOON_MS) == seconds


def test_other_errors_set_no_delay() -> None:
    assert retry_after(RuntimeError("broken"), _NOON_MS) is None


def test_delay_is_read_from_a_wrapped_botocore_error() -> None:
    cause, error = RuntimeError("throttled"), ValueError("the call failed")
    cause.response = {"ResponseMetadata": {"HTTPHeaders": {"retry-after": "7"}}}  # type: ignore[attr-defined]
    error.__cause__ = cause
    assert retry_after(error, _NOON_MS) == 7

"""The patterns by which failures are grouped."""

import pytest

from perdure.admin.error_patterns import find_step_origin, pattern_of


@pytest.mark.parametrize(
    "message",
    [
        "KeyError (shop.py:41 in buy)",
        "KeyError: 'tea'\n(green) (shop.py:41 in <lambda>)",
        f"KeyError: {'tea ' * 200}(shop.py:41 in buy)",
        "KeyError: 'tea' (shop.py:41 in buy), caused by OSError: gone (stock.py:7 in load)",
        "[encoded KeyError at shop.py:41 in buy: dGVh]",
        "AttemptFailed: attempt 2 on web:17 raised KeyError: 'tea' (shop.py:41 in buy)",
    ],
)
def test_class_file_and_line_identify_an_error(message: str) -> None:
    assert pattern_of(message) == "KeyError at shop.py:41"


@pytest.mark.parametrize(
    ("message", "pattern"),
    [
        ("inv_1kQzT7wPx timed out after 30 s", "# timed out after # s"),
        ("[encoded JournalMismatch: dGVh]", "[encoded JournalMismatch:"),
    ],
)
def test_error_without_a_location_is_identified_by_its_message(message: str, pattern: str) -> None:
    assert pattern_of(message) == pattern


def test_final_failure_of_a_step_is_identified_by_its_class() -> None:
    assert find_step_origin("step pay failed 3 times: KeyError: 'tea'") == "KeyError in step pay"

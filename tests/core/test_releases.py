"""Release numbers are compared numerically."""

import pytest

from perdure.core.releases import is_older, parse_release


@pytest.mark.parametrize(
    ("text", "numbers"),
    [
        ("0.14.2", (0, 14, 2)),
        ("0.14", (0, 14, 0)),
        ("0.14.0rc1", (0, 14, 0)),
        ("1.2.3.dev4+local", (1, 2, 3)),
        ("", ()),
        ("latest", ()),
        ("9" * 5000 + ".0", ()),
    ],
    ids=lambda value: str(value)[:20],
)
def test_numbers_of_a_release(text, numbers):
    assert parse_release(text) == numbers


def test_only_a_known_release_can_be_older():
    releases = ["0.9.12", "0.10.0rc1", "0.10.0", "0.100.0", "1.0.0", "", "unknown"]
    assert [each for each in releases if is_older(each, "0.10.0")] == ["0.9.12"]

"""The rate at which a full node exhausts a volume."""

from bench.volume.random_keys.saturation import find_exhausting_rate


def test_the_rate_is_interpolated_where_the_operations_cross_the_limit():
    assert find_exhausting_rate([(100, 2_000), (300, 4_000), (400, 4_500)], 3_000) == (200, True)


def test_below_the_limit_the_rate_is_extrapolated_from_the_highest_one():
    assert find_exhausting_rate([(100, 1_000), (500, 1_500)], 3_000) == (1_000, False)

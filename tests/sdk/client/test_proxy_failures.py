"""What each failure of a proxy does to a wait, as a table that covers every status.

The client sees only a status, a delay and the response to a health check. A slow refusal therefore
looks like a read timeout, and resumes too.
"""

from itertools import product

import pytest
from tests.sdk.client.scripted_client import HEALTHY, LOST, REFUSED, RESULT, count, every_wait, page
from tests.sdk.client.scripted_client import scripted as scripted

from perdure import AccessRefused, Unreachable

TIMEOUTS = [page(408), page(504), page(524), LOST]
RESTARTS = [page(502), page(503)]
USUAL = TIMEOUTS + RESTARTS
ERRORS = [*map(page, [*range(300, 400), 404, 408, 429, *range(500, 600)])]
OTHERS = [each for each in ERRORS if each not in USUAL]
NOT_FORWARDED = [page(401), page(403), page(404)]
DOWN = [page(502), page(504), REFUSED]
REPEATS = 5  # more than the three attempts that a request normally gets

# The outcome of a wait, the number of times it was sent, and whether the server was checked.
RESUMES = ([7], REPEATS + 1, True)
IS_DOWN = (Unreachable, 1, True)
GIVES_UP = (Unreachable, 3, False)

# Each situation has failures, their delays in seconds, responses to the check, and an outcome.
TABLE = {
    "read timeout": (TIMEOUTS, [0.25, 4.9, 20], [HEALTHY], RESUMES),
    "read timeout or restart": (RESTARTS, [0.25, 4.9, 20], [HEALTHY], RESUMES),
    "read timeout with a custom page": (OTHERS, [5], [HEALTHY], RESUMES),
    "check not forwarded": (USUAL, [0.25], NOT_FORWARDED, RESUMES),
    "check not forwarded, custom page": ([page(302), page(500)], [5], NOT_FORWARDED, RESUMES),
    "server down": (USUAL, [0.25], DOWN, IS_DOWN),
    "server down, custom page": (OTHERS, [5], DOWN[:1], IS_DOWN),
    "server down, same page for the check": ([page(404)], [5], [page(404)], IS_DOWN),
    "refusal": (OTHERS, [0.25, 4.9], [HEALTHY], GIVES_UP),
    "refusal with the status of a timeout": (USUAL, [0.4], [HEALTHY], RESUMES),
    "very slow refusal": ([page(302), page(429), page(500)], [5, 20], [HEALTHY], RESUMES),
    "immediate error": (ERRORS, [0.24], [HEALTHY], GIVES_UP),
}


def observe(client, wait):
    try:
        outcome = wait(client.sync)
    except (Unreachable, AccessRefused) as error:
        outcome = type(error)
    return outcome, len(client.requests), client.check_count > 0


@every_wait
@pytest.mark.parametrize("situation", TABLE)
def test_outcome_of_a_wait(scripted, situation, wait):
    failures, delays, checks, expected = TABLE[situation]
    for failure, delay, check in product(failures, delays, checks):
        client = scripted(*[(delay, failure)] * REPEATS, (0, RESULT), checks=[(0, check)])
        assert observe(client, wait) == expected, (failure, delay, check)


@every_wait
@pytest.mark.parametrize("status", [401, 403])
@pytest.mark.parametrize("delay", [0, 1, 10])
def test_denied_access_ends_a_wait_immediately(scripted, status, delay, wait):
    assert observe(scripted((delay, page(status)), (0, RESULT)), wait) == (AccessRefused, 1, False)


@every_wait
def test_wait_survives_two_refusals_between_read_timeouts(scripted, wait):
    script = [(1, page(500)), (1, page(429)), (10, page(504))] * REPEATS
    assert wait(scripted(*script, (0, RESULT)).sync) == [7]


@pytest.mark.parametrize(("status", "attempts"), [(302, 3), (404, 2), (500, 3), (504, 3)])
def test_send_is_never_resumed(scripted, status, attempts):
    client = scripted((6, page(status)))
    assert observe(client, lambda sync: sync.send(count)) == (Unreachable, attempts, False)

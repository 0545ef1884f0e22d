"""A supervisor never starts a worker with another seed than the server's."""

import asyncio

import pytest

from perdure.sdk.serving import seed_fetcher, server_route
from perdure.web.upgrade import Answer

SEED = Answer(200, [], b'{"seed": 7}')
OLD_SERVER = Answer(404, [], b'{"source": "ingress", "message": "there is no program"}')
FAILURES = [
    ConnectionRefusedError("refused"),
    Answer(404, [], b"a proxy has no backend"),
    Answer(403, [], b'{"source": "ingress", "message": "lacks the permission"}'),
    Answer(200, [], b"<html>"),
]


@pytest.mark.parametrize(
    ("responses", "seeds"),
    [
        ([*FAILURES, SEED], ["7"]),
        ([OLD_SERVER, SEED], ["7"]),
        ([SEED, OLD_SERVER, *FAILURES], ["7"] * 6),
        ([SEED, Answer(200, [], b'{"seed": 8}')], ["7", "8"]),
    ],
    ids=["waits", "waits-for-an-upgrade", "keeps-its-seed", "replaced"],
)
def test_seed_of_successive_workers(monkeypatch, responses, seeds) -> None:
    remaining = iter(responses)

    async def send_alone(*_):
        await asyncio.sleep(0)
        if isinstance(response := next(remaining), Exception):
            raise response
        return response

    async def scenario() -> None:
        fetcher = seed_fetcher.SeedFetcher("http://localhost:1")
        for seed in seeds:
            first, second = await asyncio.gather(fetcher.environment(), fetcher.environment())
            assert first == second and first.get("PYTHONHASHSEED") == seed

    monkeypatch.setattr(server_route, "send_alone", send_alone)
    monkeypatch.setattr(seed_fetcher, "_DELAY_MIN_S", 0)
    asyncio.run(scenario())

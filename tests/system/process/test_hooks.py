"""Events reach a handler exactly once, while the server is killed again and again."""

import asyncio
import random
import sys
from pathlib import Path

import pytest
from tests.support.calls import NoResponse, post_json, request
from tests.support.child_process import ManagedProcess, wait_listening
from tests.support.polling import until
from tests.support.ports import free_port
from tests.support.server_process import ServerProcess

pytestmark = pytest.mark.long

_ORDERS = 120
_KILLS = 6
_HOOK = {
    "to": "service://Failures/all/take",
    "events": ["failed"],
    "handlers": ["Orders/*"],
    "include": ["input"],
}


async def _place(server: ServerProcess, number: int) -> None:
    """Repeats a request until the order is known to have failed."""
    headers = {"idempotency-key": str(number)}
    while True:
        try:
            response = await post_json(server.ingress_port, "/Orders/place", number, headers)
        except NoResponse:
            await asyncio.sleep(0.05)  # the server is being restarted
            continue
        if response.status == 402:
            return
        assert response.status == 503, response


async def _run(folder: Path) -> None:
    port = free_port()
    program = Path(__file__).with_name("hooked_services.py")
    command = [sys.executable, "-m", "perdure", "run", "--port", str(port), str(program)]
    service = ManagedProcess("service", command, folder / "service.log")
    server = ServerProcess(folder)
    chance = random.Random(1)
    try:
        service.start()
        server.start()
        await wait_listening(service, port)
        await server.wait_healthy()
        await server.register(port)
        typed = {"content-type": "application/json"}
        body = str(_HOOK).replace("'", '"').encode()
        created = await request(server.admin_port, "PUT", "/perdure/hooks/all", body, typed)
        assert created.status == 200, created

        async def place_all() -> None:
            for first in range(0, _ORDERS, 10):
                await asyncio.gather(*(_place(server, each) for each in range(first, first + 10)))

        placing = asyncio.create_task(place_all())
        for _ in range(_KILLS):
            await asyncio.sleep(chance.uniform(0.05, 0.4))  # somewhere in the work
            server.kill()
            server.start()
            await server.wait_healthy()
        await placing

        async def read() -> list[int]:
            response = await request(server.ingress_port, "POST", "/Failures/all/show")
            found: list[int] = response.json()
            return found

        def is_complete(found: list[int]) -> bool:
            return len(found) >= _ORDERS

        seen = await until(read, is_complete)
        assert sorted(seen) == list(range(_ORDERS))
    finally:
        server.close()
        service.close()


def test_each_failure_is_taken_once(tmp_path: Path) -> None:
    asyncio.run(_run(tmp_path))

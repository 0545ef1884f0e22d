"""A program with an engine of its own grows into a server and services, under load."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.calls import request
from tests.support.server_process import ServerProcess

from perdure import Client, Service
from perdure.node.config.model import Config

_PROGRAM = """
import asyncio, sys
from perdure import Embedded, Object, Service, handler, state, step

class Account(Object):
    total = state(0)

    @handler
    async def add(self, cents: int) -> int:
        self.total += cents
        return self.total

payments = Service("Payments")

@payments.handler
async def pay(cents: int) -> int:
    await asyncio.sleep(0.2)
    return await Account("shop").add(cents)

async def main() -> None:
    async with Embedded(sys.argv[1]) as engine:
        for number in range(10_000):
            await engine.using(idempotency_key=f"payment {number}").send(pay, 1)
            print(number, flush=True)

if __name__ == "__main__":
    asyncio.run(main())
"""
payments = Service("Payments", elsewhere=True)


@payments.handler
async def pay(cents: int) -> int: ...


@pytest.mark.long
def test_server_continues_what_a_killed_program_has_begun(tmp_path: Path) -> None:
    program = tmp_path / "payments.py"
    program.write_text(_PROGRAM)
    server = ServerProcess(tmp_path / "server", node_name=Config().node_name)
    command = [sys.executable, str(program), str(server.base_dir)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as embedded:
        assert embedded.stdout is not None
        accepted = [int(embedded.stdout.readline()) for _ in range(50)]
        embedded.kill()
        accepted += map(int, embedded.stdout.read().split())

    async def work(url: str) -> None:
        await server.wait_healthy(60)
        found = (await request(server.admin_port, "GET", "/deployments")).json()["deployments"]
        document = f'{{"uri": "{url}", "overwrite": true}}'.encode()
        path, headers = f"/deployments/{found[0]['id']}", {"content-type": "application/json"}
        changed = await request(server.admin_port, "PATCH", path, document, headers)
        assert changed.status == 200, changed
        async with Client(f"http://127.0.0.1:{server.ingress_port}") as client:
            calls = [
                client.using(idempotency_key=f"payment {number}").call(pay, 1)
                for number in accepted
            ]
            totals = await asyncio.gather(*calls)
        # Each payment counts once, also the one whose answer the program didn't get.
        assert len({*totals}) == len(accepted)
        assert len(accepted) <= max(totals) <= len(accepted) + 1

    serving = [sys.executable, "-m", "perdure", "run", str(program), "--port", "0", "--json"]
    with subprocess.Popen(serving, stdout=subprocess.PIPE, text=True) as services:
        try:
            assert services.stdout is not None
            url = services.stdout.readline().split('"')[3]
            server.start()
            asyncio.run(work(url))
        finally:
            services.terminate()
            server.close()

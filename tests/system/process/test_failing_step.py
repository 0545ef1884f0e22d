"""A step that its worker keeps retrying is visible to hooks, metrics and operators."""

import asyncio
import sys

import pytest
from tests.support.calls import request
from tests.support.child_process import ManagedProcess
from tests.support.polling import until
from tests.support.server_process import ServerProcess

pytestmark = pytest.mark.slow

PROGRAM = """
import json, pathlib
from perdure import Retry, Service, step

jobs = Service("Jobs")

@step(retry=Retry(first=0.05, longest=0.05))
async def charge() -> None:
    raise ConnectionError("provider is down")

@step
def save(event: dict) -> None:
    pathlib.Path(__file__).with_name("event").write_text(json.dumps(event))

@jobs.handler
async def run() -> None:
    await charge()

@jobs.handler
async def alert(event: dict) -> None:
    await save(event)
"""


def test_retries_in_the_worker_fire_the_hook(tmp_path):
    asyncio.run(scenario(tmp_path))


async def scenario(folder):
    (folder / "jobs.py").write_text(PROGRAM)
    server, event = ServerProcess(folder), folder / "event"
    url = f"http://127.0.0.1:{server.ingress_port}"
    command = [sys.executable, "-m", "perdure", "run", str(folder / "jobs.py"), "--connect", url]
    worker = ManagedProcess("worker", command, folder / "worker.log")

    async def get(path):
        return await request(server.admin_port, "GET", path)

    async def read_event():
        return event.read_text() if event.exists() else ""

    try:
        server.start()
        await server.wait_healthy()
        worker.start()
        await until(lambda: get("/services/Jobs"), lambda found: found.status == 200)
        hook = b'{"events": ["retrying"], "to": "service://Jobs/alert"}'
        headers = {"content-type": "application/json"}
        made = await request(server.admin_port, "PUT", "/perdure/hooks/outage", hook, headers)
        assert made.status in (200, 201), made
        id = (await request(server.ingress_port, "POST", "/Jobs/run/send")).json()["invocationId"]
        await until(read_event, lambda text: "provider is down" in text)
        assert b"has failed at least 3 times" in (await get(f"/perdure/invocations/{id}")).body
    finally:
        worker.close()
        server.close()

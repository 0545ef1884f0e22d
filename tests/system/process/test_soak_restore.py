"""The soak that users run passes after a crash, and notices the restore of an older set."""

import asyncio
import re
import shutil
import signal
import sys
from contextlib import closing

import pytest
from tests.support.child_process import ManagedProcess
from tests.support.polling import wait_for
from tests.support.server_process import ServerProcess
from tests.system.process.backups import perdure

pytestmark = pytest.mark.long


@pytest.fixture
def server(tmp_path):
    with closing(ServerProcess(tmp_path)) as server:
        server.environment["PERDURE_SNAPSHOTS__DESTINATION"] = f"file://{tmp_path}/bucket"
        server.start()
        asyncio.run(server.wait_healthy())
        yield server


@pytest.fixture
def soak(tmp_path, server):
    url = f"http://127.0.0.1:{server.ingress_port}"
    command = [sys.executable, "-m", "bench.soak", "--url", url, "--rate", "20"]
    soak = ManagedProcess("soak", command, tmp_path / "soak.log", {"TMPDIR": str(tmp_path)})
    soak.start()
    yield soak
    if soak.is_running:
        soak.terminate()


def _wait_for_orders(soak):
    def count():
        soak.check_alive()
        return sum(
            each.read_text().count("end ") for each in soak.log_path.parent.glob("*/ledger/*")
        )

    before = count()
    wait_for(count, lambda now: now >= before + 30, details=soak.log_tail)


def _finish(soak):
    _wait_for_orders(soak)
    soak.process.send_signal(signal.SIGINT)
    return soak.wait_exit(600)


def test_soak_passes_after_a_crash(server, soak):
    _wait_for_orders(soak)
    server.kill()
    server.start()
    assert _finish(soak) == 0, soak.log_tail()
    assert "PASSED" in soak.log_tail(1)


def test_soak_fails_after_an_older_set_is_restored(server, soak):
    _wait_for_orders(soak)
    admin = f"http://127.0.0.1:{server.admin_port}"
    name = re.search(r"\d{15}-\w{16}", perdure("snapshots", "create", "--admin-url", admin))[0]
    _wait_for_orders(soak)
    server.kill()
    shutil.rmtree(server.base_dir)
    perdure(
        *("snapshots", "restore", name, "--accept-data-loss"),
        *("--destination", server.environment["PERDURE_SNAPSHOTS__DESTINATION"]),
        *("--base-dir", str(server.base_dir), "--node-name", "n1"),
    )
    server.start()
    assert _finish(soak) == 1, soak.log_tail()
    assert "FAILED" in soak.log_tail(1)
    (timeline,) = soak.log_path.parent.glob("*/timeline.txt")
    assert "was accepted but never finished" in timeline.read_text()

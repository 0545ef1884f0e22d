"""A node neither starts nor stops in a way that silently leaves work out of its backup."""

import asyncio
import fcntl

import pytest
from tests.support.server_process import ServerProcess
from tests.system.process.backups import wait_backed_up

from perdure.cli import exit_codes

pytestmark = pytest.mark.slow

DESTINATION = "PERDURE_SNAPSHOTS__DESTINATION"


@pytest.fixture
def server(tmp_path):
    settings = {DESTINATION: (tmp_path / "backup").as_uri(), "PERDURE_SHUTDOWN_TIMEOUT": "1s"}
    server = ServerProcess(tmp_path, settings=settings)
    server.start_and_wait()
    try:
        asyncio.run(wait_backed_up(server.admin_port))
        yield server
    finally:
        server.close()


def test_stop_fails_if_the_backup_is_incomplete(server, tmp_path):
    with (tmp_path / "backup" / ".lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # The store hangs.
        server.admin("PUT", "limits/rules", [{"pattern": "acme", "limits": {"concurrency": 1}}])
        assert server.terminate() == exit_codes.FAILED
    server.start_and_wait()
    assert server.terminate() == 0


def test_node_that_has_lost_its_destination_starts_only_if_told_to(server):
    assert server.terminate() == 0
    url, server.environment[DESTINATION] = server.environment[DESTINATION], ""
    for settings, may_start in [
        ({"PERDURE_READ_ONLY": "true"}, True),
        ({"PERDURE_READ_ONLY": "false"}, False),
        ({DESTINATION: "none"}, True),
        ({DESTINATION: ""}, True),
    ]:
        server.environment |= settings
        if may_start:
            server.start_and_wait()
            assert server.terminate() == 0
        else:
            server.start()
            assert server.wait_exit() == exit_codes.CONFIGURATION
            assert "CONF0005" in server.log_tail() and url in server.log_tail()

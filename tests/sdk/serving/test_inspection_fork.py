"""The fork in which a worker replays a journal can't disturb the worker."""

import os
import signal
import socket
import threading
from pathlib import Path

import pytest

from perdure.core.limits import MIB
from perdure.sdk.serving.inspection.forking import Fork

pytestmark = pytest.mark.slow


def run(work, seconds=60):
    return Fork(work, 256 * MIB).read_result(seconds)


def test_fork_cannot_write_to_the_workers_connections():
    ours, peer = socket.socketpair()
    with ours, peer:
        assert run(lambda: b"%d" % os.write(ours.fileno(), b"fork")) == b"4"
        ours.sendall(b"worker")
        assert peer.recv(100) == b"worker"


def test_fork_does_not_finalize_the_values_of_other_threads(tmp_path: Path):
    file = tmp_path / "transaction"
    file.touch()
    local, is_ready, is_done = threading.local(), threading.Event(), threading.Event()

    class Transaction:
        def __del__(self):
            file.unlink()

    def hold():
        local.transaction = Transaction()
        is_ready.set()
        is_done.wait()

    thread = threading.Thread(target=hold)
    thread.start()
    try:
        is_ready.wait()
        assert run(lambda: b"done") == b"done"
        assert file.exists()
    finally:
        is_done.set()
        thread.join()


def test_fork_that_never_ends_is_killed():
    with pytest.raises(TimeoutError):
        run(threading.Event().wait, seconds=0.05)


def test_crash_is_reported_with_its_exit_code():
    assert run(lambda: os._exit(3)) == 3
    assert run(lambda: os.kill(os.getpid(), signal.SIGTERM)) == -signal.SIGTERM


@pytest.mark.skipif(not Path("/proc/self/statm").exists(), reason="only Linux limits the memory")
def test_memory_is_limited():
    assert run(lambda: bytes(1024 * MIB)[:1]) == 1

"""Runs SeaweedFS, a real S3-compatible server, on the loopback interface."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.storage.s3_bucket import CREDENTIALS
from tests.support.child_process import ManagedProcess
from tests.support.conda import find_program
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening


@contextmanager
def seaweedfs_server(folder: Path) -> Iterator[str]:
    """Runs a server that accepts ``CREDENTIALS``, and yields its URL."""
    (folder / "data").mkdir(parents=True)
    command = [str(find_program("weed", "seaweedfs", folder)), "mini", "-dir=data"]
    command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    command += ["-admin.ui=false", "-webdav=false", "-s3.port.iceberg=0"]
    command += ["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]
    ports = {part: free_port() for part in ("master", "volume", "filer", "s3", "admin")}
    for part, port in ports.items():
        command += [f"-{part}.port={port}", f"-{part}.port.grpc={free_port()}"]
    server = ManagedProcess("seaweedfs", command, folder / "log", dict(CREDENTIALS), cwd=folder)
    with closing(server):
        server.start()
        wait_for(lambda: server.check_alive() and is_listening(ports["s3"]))
        yield f"http://127.0.0.1:{ports['s3']}"

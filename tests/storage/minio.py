"""Runs MinIO, a real S3-compatible server, on the loopback interface."""

from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.request import urlopen

from tests.storage.s3_bucket import CREDENTIALS
from tests.support.child_process import ManagedProcess
from tests.support.conda import find_program
from tests.support.polling import wait_for
from tests.support.ports import free_port

_PACKAGE = "minio-server=2025.01.20.14.49.07"
# MinIO refuses a secret of fewer than eight characters.
MINIO_CREDENTIALS = CREDENTIALS | {"AWS_SECRET_ACCESS_KEY": "a key for tests"}
_SETTINGS = {
    "MINIO_ROOT_USER": MINIO_CREDENTIALS["AWS_ACCESS_KEY_ID"],
    "MINIO_ROOT_PASSWORD": MINIO_CREDENTIALS["AWS_SECRET_ACCESS_KEY"],
    "MINIO_BROWSER": "off",
    "MINIO_CALLHOME_ENABLE": "off",
    "MINIO_UPDATE": "off",
}


@contextmanager
def minio_server(folder: Path) -> Generator[str]:
    """Runs a server that accepts ``MINIO_CREDENTIALS``, and yields its URL."""
    (folder / "data").mkdir(parents=True)
    address = f"127.0.0.1:{free_port()}"
    command = [str(find_program("minio", _PACKAGE, folder)), "server", "data", "--quiet"]
    command += ["--address", address, "--certs-dir", "certificates"]
    environment = {**_SETTINGS, "HOME": str(folder)}
    server = ManagedProcess("minio", command, folder / "log", environment, cwd=folder)
    with closing(server):
        server.start()
        wait_for(lambda: server.check_alive() and _is_ready(address), details=server.log_tail)
        yield f"http://{address}"


def _is_ready(address: str) -> bool:
    try:
        urlopen(f"http://{address}/minio/health/cluster").close()
    except OSError:
        return False
    return True

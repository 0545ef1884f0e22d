"""Runs Azurite, Microsoft's emulator of Azure Blob Storage, on the loopback interface."""

import hmac
from base64 import b64decode, b64encode
from collections.abc import Generator
from contextlib import closing, contextmanager
from email.utils import formatdate
from pathlib import Path
from urllib.request import Request, urlopen
from uuid import uuid4

from tests.compatibility.conformance.services import install_packages, nodejs_binary
from tests.storage.destination import Destination
from tests.support.child_process import ManagedProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening

_PACKAGES = Path(__file__).parent / "npm"
_ACCOUNT = "perdure"
_KEY = b64encode(b"a key for tests").decode()


@contextmanager
def azurite_server(folder: Path) -> Generator[str]:
    """Runs a server without containers, and yields its URL. The first run installs it from npm."""
    install_packages(_PACKAGES)
    folder.mkdir(parents=True, exist_ok=True)
    port = free_port()
    command = [str(nodejs_binary()), str(_PACKAGES / "node_modules" / ".bin" / "azurite-blob")]
    command += ["--blobHost", "127.0.0.1", "--blobPort", str(port), "--disableTelemetry"]
    command += ["--inMemoryPersistence", "--silent"]
    accounts = {"AZURITE_ACCOUNTS": f"{_ACCOUNT}:{_KEY}"}
    server = ManagedProcess("azurite", command, folder / "log", accounts, cwd=folder)
    with closing(server):
        server.start()
        wait_for(lambda: server.check_alive() and is_listening(port))
        yield f"http://127.0.0.1:{port}"


def azure_environment(endpoint_url: str) -> dict[str, str]:
    """Returns the variables that point a client at a server, with the key of its account."""
    return {
        "AZURE_STORAGE_ACCOUNT_NAME": _ACCOUNT,
        "AZURE_STORAGE_ACCOUNT_KEY": _KEY,
        "AZURE_STORAGE_ENDPOINT": f"{endpoint_url}/{_ACCOUNT}",
    }


def make_azure_container(endpoint_url: str) -> Destination:
    """Creates a new container, and returns a prefix in it."""
    name = f"snapshots-{uuid4().hex}"
    path = f"/{_ACCOUNT}/{name}"
    headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
    # The signature covers eleven standard headers, all of which are empty here.
    lines = ["PUT", *[""] * 11, *map(":".join, headers.items())]
    lines += [f"/{_ACCOUNT}{path}", "restype:container"]
    signature = b64encode(hmac.digest(b64decode(_KEY), "\n".join(lines).encode(), "sha256"))
    headers["Authorization"] = f"SharedKey {_ACCOUNT}:{signature.decode()}"
    url = f"{endpoint_url}{path}?restype=container"
    urlopen(Request(url, headers=headers, method="PUT")).close()
    return Destination(f"az://{name}/some/prefix", azure_environment(endpoint_url), endpoint_url)

"""A local S3 server (moto), with a separate bucket for each test."""

import os
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from itertools import count
from threading import Lock
from typing import Any

from botocore.session import Session
from moto.server import ThreadedMotoServer

from perdure.storage.s3_store import S3Options

CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "AWS_EC2_METADATA_DISABLED": "true",
}
"""Environment variables that a client of the bucket needs."""

_numbers = count(1)


@contextmanager
def moto_server() -> Generator[str]:
    """Runs a server and yields its URL."""
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    _respond_one_at_a_time(server)
    try:
        host, port = server.get_host_and_port()
        yield f"http://{host}:{port}"
    finally:
        server.stop()


def _respond_one_at_a_time(server: ThreadedMotoServer) -> None:
    """Makes conditional writes atomic: moto checks the condition some time before it writes."""
    served: Any = server._server
    app, lock = served.app, Lock()

    def respond(*request: Any) -> Any:
        with lock:
            return app(*request)

    served.app = respond


def make_bucket(endpoint_url: str, credentials: Mapping[str, str] = CREDENTIALS) -> S3Options:
    """Creates a new bucket and returns its options."""
    name = f"snapshots-{next(_numbers)}"
    client: Any = Session().create_client(
        "s3",
        endpoint_url=endpoint_url,
        region_name="us-east-1",
        aws_access_key_id=credentials["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=credentials["AWS_SECRET_ACCESS_KEY"],
    )
    client.create_bucket(Bucket=name)
    client.close()
    return S3Options(
        bucket=name, prefix="some/prefix", endpoint_url=endpoint_url, is_path_style=True
    )

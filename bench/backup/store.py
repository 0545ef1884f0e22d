"""A local S3 server (moto) that counts requests, and can hang or fail."""

import logging
import os
import threading
import urllib.request
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from uuid import uuid4

from moto.moto_server.werkzeug_app import create_backend_app
from werkzeug.serving import make_server


class Store:
    """Serves one bucket from threads of the benchmark's process."""

    def __init__(self) -> None:
        self.methods: list[str] = []  # of all requests so far
        self._app = create_backend_app("s3")
        self._lock = threading.Lock()  # moto's conditional writes aren't atomic
        self._is_failing = False
        logging.getLogger("werkzeug").setLevel(logging.CRITICAL)
        self._server = make_server("127.0.0.1", 0, self._respond, threaded=True)
        self._url = f"http://127.0.0.1:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        urllib.request.urlopen(urllib.request.Request(f"{self._url}/bench", method="PUT")).close()

    def new_destination(self) -> dict[str, str]:
        """Returns the environment variables that give a node an empty destination."""
        return {
            "PERDURE_SNAPSHOTS__DESTINATION": f"s3://bench/{uuid4().hex}",
            "PERDURE_SNAPSHOTS__ENDPOINT_URL": self._url,
            "PERDURE_SNAPSHOTS__PATH_STYLE": "true",
            "PERDURE_SNAPSHOTS__REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "bench",
            "AWS_SECRET_ACCESS_KEY": "bench",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    @contextmanager
    def hanging(self) -> Iterator[None]:
        """Accepts connections, but doesn't respond until the block exits."""
        with self._lock:
            yield

    @contextmanager
    def failing(self) -> Iterator[None]:
        """Responds to every request with status 503 until the block exits."""
        self._is_failing = True
        try:
            yield
        finally:
            self._is_failing = False

    def close(self) -> None:
        self._server.shutdown()

    def _respond(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        is_listing = "list-type" in environ["QUERY_STRING"]
        self.methods.append("LIST" if is_listing else environ["REQUEST_METHOD"])
        if self._is_failing:
            start_response("503 Service Unavailable", [("content-length", "0")])
            return []
        with self._lock:
            return self._app(environ, start_response)

"""HTTP clients for the ingress and the admin API.

They use the standard library only, with a new connection for each request. Tests reach the server
through them, so they see what any HTTP client sees.
"""

import http.client
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, urlsplit

from tests.support.polling import wait_for

REQUEST_TIMEOUT_S = 60.0

# Valid ids of an invocation and a deployment that don't exist.
MISSING_INVOCATION = "inv_1gf3qgbvqBGZ3Wg62ENp11QEVhGegZNT7N"
MISSING_DEPLOYMENT = "dp_14JkF5kJ9x5Y28Ugfc8vuA9"


@dataclass(frozen=True, slots=True)
class Response:
    """A complete HTTP response, with header names in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def invocation_id(self) -> str:
        return self.headers["x-restate-id"]


@dataclass(frozen=True, slots=True)
class CallOptions:
    """Optional parts of a request to a handler."""

    key: str | None = None
    idempotency_key: str | None = None
    delay: str | None = None
    headers: Mapping[str, str] = field(default_factory=dict[str, str])


class HttpClient:
    """Sends requests to one origin."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._authority = urlsplit(url).netloc

    def request(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Response:
        connection = http.client.HTTPConnection(self._authority, timeout=REQUEST_TIMEOUT_S)
        try:
            connection.request(method, path, body, dict(headers or {}))
            response = connection.getresponse()
            names = {name.lower(): value for name, value in response.getheaders()}
            return Response(response.status, names, response.read())
        finally:
            connection.close()

    def get(self, path: str) -> Response:
        return self.request("GET", path)

    def send_json(self, method: str, path: str, body: object) -> Response:
        content = json.dumps(body).encode()
        return self.request(method, path, content, {"content-type": "application/json"})


class Ingress(HttpClient):
    """Calls handlers, and uses the reserved routes under ``/restate/``."""

    def call(
        self, service: str, handler: str, body: object = None, options: CallOptions | None = None
    ) -> Response:
        """Calls a handler and waits for its result.

        ``bytes`` are sent unchanged, ``None`` as an empty body, and other values as JSON.
        """
        return self._invoke(service, handler, body, options or CallOptions(), "")

    def send(
        self, service: str, handler: str, body: object = None, options: CallOptions | None = None
    ) -> Response:
        return self._invoke(service, handler, body, options or CallOptions(), "/send")

    def attach(self, invocation_id: str) -> Response:
        return self.get(f"/restate/invocation/{invocation_id}/attach")

    def output(self, invocation_id: str) -> Response:
        return self.get(f"/restate/invocation/{invocation_id}/output")

    def resolve(self, awakeable_id: str, value: object) -> Response:
        return self.send_json("POST", f"/restate/awakeables/{awakeable_id}/resolve", value)

    def reject(self, awakeable_id: str, reason: str) -> Response:
        return self.request("POST", f"/restate/awakeables/{awakeable_id}/reject", reason.encode())

    def _invoke(
        self, service: str, handler: str, body: object, options: CallOptions, suffix: str
    ) -> Response:
        key = "" if options.key is None else f"/{quote(options.key, safe='')}"
        path = f"/{service}{key}/{handler}{suffix}"
        if options.delay is not None:
            path += f"?delay={quote(options.delay)}"
        headers = dict(options.headers)
        if options.idempotency_key is not None:
            headers["idempotency-key"] = options.idempotency_key
        if isinstance(body, bytes):
            headers.setdefault("content-type", "application/octet-stream")
            return self.request("POST", path, body, headers)
        if body is None:
            return self.request("POST", path, None, headers)
        headers.setdefault("content-type", "application/json")
        return self.request("POST", path, json.dumps(body).encode(), headers)


class Admin(HttpClient):
    """Calls the admin API's operations that many tests need."""

    def register(self, uri: str, *, use_http_11: bool = False, force: bool = False) -> Response:
        body = {"uri": uri, "use_http_11": use_http_11, "force": force}
        return self.send_json("POST", "/deployments", body)

    def cancel(self, invocation_id: str) -> Response:
        return self.request("PATCH", f"/invocations/{invocation_id}/cancel")

    def kill(self, invocation_id: str) -> Response:
        return self.request("PATCH", f"/invocations/{invocation_id}/kill")

    def pause(self, invocation_id: str) -> Response:
        return self.request("PATCH", f"/invocations/{invocation_id}/pause")

    def resume(self, invocation_id: str) -> Response:
        return self.request("PATCH", f"/invocations/{invocation_id}/resume")

    def purge(self, invocation_id: str) -> Response:
        return self.request("PATCH", f"/invocations/{invocation_id}/purge")

    def service(self, name: str) -> dict[str, Any]:
        """Returns the description of a service that is registered."""
        response = self.get(f"/services/{name}")
        assert response.status == 200, response.body
        return dict(response.json())

    def deployment_at(self, uri: str) -> dict[str, Any]:
        """Returns the description of the deployment with this URI."""
        deployments = self.get("/deployments").json()["deployments"]
        (deployment,) = (each for each in deployments if each["uri"] == f"{uri}/")
        return dict(deployment)

    def query(self, sql: str) -> list[dict[str, Any]]:
        """Returns the rows that an SQL query selects."""
        headers = {"content-type": "application/json", "accept": "application/json"}
        response = self.request("POST", "/query", json.dumps({"query": sql}).encode(), headers)
        assert response.status == 200, response.body
        return list(response.json()["rows"])

    def status(self, invocation_id: str) -> str:
        """Returns the invocation's status in ``sys_invocation``, or ``absent`` without a row."""
        rows = self.query(f"select status from sys_invocation where id = '{invocation_id}'")
        return str(rows[0]["status"]) if rows else "absent"

    def wait_for_status(self, invocation_id: str, status: str) -> None:
        description = f"{invocation_id} is {status}"
        wait_for(lambda: self.status(invocation_id) == status, what=description)

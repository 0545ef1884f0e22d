"""A client for the suite's services in one SDK variant: calls them and reads their ledger."""

import uuid
from dataclasses import dataclass
from typing import Any

from tests.compatibility.conformance.http_client import Admin, CallOptions, Ingress, Response
from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import SdkVariant
from tests.support.polling import wait_for


@dataclass(frozen=True, slots=True)
class ServicesClient:
    """Calls services of one SDK variant, which are registered at ``server``.

    A ``target`` is ``Service/handler``, without the variant's prefix.
    """

    server: Server
    variant: SdkVariant
    ledger: Ledger

    @property
    def ingress(self) -> Ingress:
        return self.server.ingress

    @property
    def admin(self) -> Admin:
        return self.server.admin

    def service_name(self, service: str) -> str:
        """Returns the name under which a service of this variant is registered."""
        return f"{self.variant.prefix}{service}"

    def call(
        self,
        target: str,
        body: object = None,
        key: str | None = None,
        idempotency_key: str | None = None,
    ) -> Response:
        """Calls a handler and waits for its response."""
        service, handler = target.split("/")
        options = CallOptions(key=key, idempotency_key=idempotency_key)
        return self.ingress.call(self.service_name(service), handler, body, options)

    def call_json(self, target: str, body: object = None, key: str | None = None) -> Any:
        """Calls a handler that must succeed, and returns its JSON result or ``None``."""
        response = self.call(target, body, key)
        assert response.status == 200, response.body
        return response.json() if response.body else None

    def send(
        self,
        target: str,
        body: object = None,
        key: str | None = None,
        idempotency_key: str | None = None,
        delay: str | None = None,
    ) -> str:
        """Sends to a handler without waiting for it, and returns the invocation's id."""
        service, handler = target.split("/")
        options = CallOptions(key=key, idempotency_key=idempotency_key, delay=delay)
        response = self.ingress.send(self.service_name(service), handler, body, options)
        assert response.status == 202, response.body
        return str(response.json()["invocationId"])

    def kill_all(self) -> None:
        """Kills what still runs, such as the timers of races that others have won."""
        open_ones = f"target_service_name like '{self.variant.prefix}%' and status <> 'completed'"
        for row in self.admin.query(f"select id from sys_invocation where {open_ones}"):
            self.admin.kill(row["id"])

    def wait_for_entry(self, key: str, index: int = 0) -> str:
        """Waits until the ledger has an entry of ``key`` at ``index``, and returns it."""
        wait_for(lambda: self.ledger.count(key) > index, what=f"ledger entry {index} of {key!r}")
        return self.ledger.entries(key)[index]

    def wait_for_result(self, invocation_id: str) -> object:
        """Waits until an invocation has succeeded, and returns its JSON result or ``None``."""
        response = self.ingress.attach(invocation_id)
        assert response.status == 200, response.body
        return response.json() if response.body else None


def unique_name(label: str) -> str:
    """Returns a name that no other test uses."""
    return f"{label}-{uuid.uuid4().hex[:12]}"

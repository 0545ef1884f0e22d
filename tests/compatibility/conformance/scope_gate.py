"""Services for tests of scopes: their handlers run until the test lets them end."""

import asyncio
import json
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.http_client import Response
from tests.compatibility.conformance.scripted_endpoint import (
    Attempt,
    ScriptedEndpoint,
    manifest,
    service,
)
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import unique_name

from perdure.proto import service_pb2 as pb

if TYPE_CHECKING:
    from tests.compatibility.conformance.conftest import Deploy

JSON = {"content-type": "application/json"}


class Gate:
    """Services whose handlers run until the test lets them end, and a scope to call them in."""

    def __init__(self, server: Server, deploy: "Deploy") -> None:
        self.server = server
        self.scope = unique_name("s")[:30]
        self.name = unique_name("Gate")
        self.other, self.object = f"{self.name}2", f"{self.name}Object"
        self.opened: set[str] = set()
        scripts = {
            "hold": self._hold,
            "wait": self._wait,
            "fail": self._fail,
        }
        entries = [service(name, *scripts) for name in (self.name, self.other)]
        entries.append({**service(self.object, *scripts), "ty": "VIRTUAL_OBJECT"})
        self.endpoint: ScriptedEndpoint = deploy(
            manifest(entries),
            {
                f"{name}/{handler}": script
                for name in (self.name, self.other, self.object)
                for handler, script in scripts.items()
            },
        )

    # --- Handlers -------------------------------------------------------------------------------

    async def _hold(self, attempt: Attempt) -> None:
        await protocol.accept(attempt)
        await self._finish_when_open(attempt)

    async def _wait(self, attempt: Attempt) -> None:
        """Suspends until signal 17 arrives, and then runs like ``hold``."""
        _, entries = await protocol.accept(attempt)
        if protocol.SIGNAL not in protocol.type_codes(entries):
            attempt.send(protocol.SUSPENSION, protocol.suspension(7, [], [17]))
            attempt.end()
            return
        await self._finish_when_open(attempt)

    async def _finish_when_open(self, attempt: Attempt) -> None:
        while attempt.invocation_id not in self.opened:
            if attempt.is_reset or attempt.is_ended:
                return
            await asyncio.sleep(0.01)
        await protocol.finish(attempt, b"1")

    async def _fail(self, attempt: Attempt) -> None:
        """Fails once, with the retry delay of the input in milliseconds."""
        _, (entry,) = await protocol.accept(attempt)
        if attempt.number > 1:
            await protocol.finish(attempt, b"1")
            return
        delay_ms = int(entry.parse(pb.InputCommandMessage).value.content)
        attempt.send(protocol.ERROR, protocol.error("later", delay_ms=delay_ms))
        attempt.end()

    # --- Requests -------------------------------------------------------------------------------

    def request(
        self,
        target: str,
        limit_key: str = "",
        body: object = 1,
        verb: str = "send",
        scope: str | None = None,
        **headers: str,
    ) -> Response:
        """``target``: ``service/handler``, with a key between them for an object."""
        path = f"/restate/scope/{scope or self.scope}/{verb}/{target}"
        key = {"x-restate-limit-key": limit_key} if limit_key else {}
        named = {name.replace("_", "-"): text for name, text in headers.items()}
        content = json.dumps(body).encode()
        return self.server.ingress.request("POST", path, content, {**JSON, **key, **named})

    def send(self, limit_key: str = "", target: str = "", **options: Any) -> str:
        response = self.request(target or f"{self.name}/hold", limit_key, **options)
        assert response.status == 202, response.body
        return response.invocation_id

    def rule(self, pattern: str, concurrency: int | None, **fields: object) -> dict[str, Any]:
        """Sets a rule. ``s`` in the pattern stands for the scope."""
        parts = pattern.split("/")
        parts[0] = self.scope if parts[0] == "s" else parts[0]
        limits = {} if concurrency is None else {"concurrency": concurrency}
        rule = {"pattern": "/".join(parts), "limits": limits, **fields}
        response = self.server.admin.send_json("PUT", "/limits/rules", [rule])
        assert response.status == 200, response.body
        return dict(response.json()[0])

    def open(self, *ids: str) -> None:
        """Lets handlers end, and waits until they have."""
        self.opened.update(ids)
        for id in ids:
            self.server.admin.wait_for_status(id, "completed")

    # --- What is to be seen ---------------------------------------------------------------------

    def statuses(self, ids: Sequence[str]) -> list[str]:
        names = ", ".join(f"'{id}'" for id in ids)
        rows = self.server.admin.query(
            f"select id, status from sys_invocation where id in ({names})"
        )
        found = {row["id"]: str(row["status"]) for row in rows}
        return [found.get(id, "absent") for id in ids]

    def started(self, ids: Sequence[str]) -> list[int]:
        """Returns which of the invocations have started. That is decided when they are accepted."""
        statuses = self.statuses(ids)
        return [number for number, status in enumerate(statuses) if status != "pending"]

    def remove_rules(self) -> None:
        rows = self.server.admin.query("select pattern from sys_rules")
        mine = [{"pattern": row["pattern"]} for row in rows]
        assert self.server.admin.send_json("POST", "/limits/rules/bulk-delete", mine).status == 200

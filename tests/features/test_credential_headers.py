"""A credential header isn't recorded by default, and a handler that reads it gets an error."""

import asyncio
import copy
import json
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.support.planted_text import read_unpacked

from perdure import (
    Embedded,
    Object,
    Service,
    TerminalError,
    handler,
    invocation,
    state,
    step,
)
from perdure.proto.withheld_headers import WITHHELD_HEADER
from perdure.sdk.protocol.partial_headers import PartialHeaders

SENT = {"cookie": "session=SECRET", "x-kept": "1"}
SETTING = r"ingress\.recorded-credentials"
front = Service("CredentialsFront")


@front.handler
async def read(name: str) -> str | None:
    return invocation().headers.get(name)


@front.handler
async def read_later(name: str) -> str | None:
    before = invocation().headers.get(name)
    await asyncio.sleep(1)
    assert invocation().headers.get(name) == before
    return before


@front.handler
async def forward(name: str) -> str | None:
    return await read.using(headers=dict(invocation().headers))(name)


@step
async def echo(headers: dict[str, str]) -> dict[str, str]:
    return headers


class CredentialsLog(Object):
    last = state(factory=dict[str, str])

    @handler
    async def keep(self) -> dict[str, str]:
        self.last = invocation().headers
        await echo(invocation().headers)
        await asyncio.sleep(1)
        return invocation().headers


def test_fixture_raises_only_for_a_header_that_was_sent(durable) -> None:
    with pytest.raises(TerminalError, match=SETTING):
        durable.client.using(headers=SENT).call(read, "cookie")
    assert durable.client.using(headers=SENT).call(read, "authorization") is None
    assert durable.client.call(read, "cookie") is None


def test_fixture_reads_the_setting(durable, monkeypatch) -> None:
    monkeypatch.setenv("PERDURE_INGRESS__RECORDED_CREDENTIALS", "cookie")
    assert durable.client.using(headers=SENT).call(read, "cookie") == "session=SECRET"


def test_headers_can_be_forwarded_stored_and_returned(durable) -> None:
    assert durable.client.using(headers=SENT).call(forward, "x-kept") == "1"
    with pytest.raises(TerminalError, match=SETTING):
        durable.client.using(headers=SENT).call(forward, "cookie")
    headers = durable.client.using(headers=SENT).call(CredentialsLog("a").keep)
    assert (headers["x-kept"], headers[WITHHELD_HEADER]) == ("1", "cookie")


@pytest.mark.slow
def test_embedded_stores_no_credentials_and_refuses_them_in_schedules(tmp_path: Path) -> None:
    with Embedded(tmp_path, front) as engine:
        with pytest.raises(TerminalError, match="recorded_credentials="):
            engine.using(headers=SENT).call(read, "cookie")
        with pytest.raises(TerminalError, match=SETTING):
            schedule = {
                "call": "CredentialsFront/read",
                "input": "a",
                "every": "1d",
                "headers": SENT,
            }
            body, sent = json.dumps(schedule).encode(), {"content-type": "application/json"}
            engine._runner.run(
                engine._client._admin().request("PUT", "/perdure/schedules/a", body, sent)
            )
    assert b"SECRET" not in b"".join(read_unpacked(p) for p in tmp_path.rglob("*") if p.is_file())


@pytest.mark.slow
def test_invocation_in_flight_keeps_its_header_when_the_setting_changes(tmp_path: Path) -> None:
    with Embedded(tmp_path, front, recorded_credentials=["Cookie"]) as engine:
        id = engine.using(headers=SENT).send(read_later, "cookie").id
    with Embedded(tmp_path, front) as engine:
        assert engine.invocation(read_later, id).result() == "session=SECRET"


@pytest.mark.parametrize(
    "use",
    [
        pytest.param(lambda headers: headers["cookie"], id="index"),
        pytest.param(lambda headers: headers.get("Cookie", ""), id="get"),
        pytest.param(lambda headers: "cookie" in headers, id="in"),
        pytest.param(lambda headers: headers.pop("cookie"), id="pop"),
        pytest.param(lambda headers: headers.setdefault("cookie", ""), id="setdefault"),
        pytest.param(lambda headers: (headers.copy() | {"a": "b"}).get("cookie"), id="copy"),
        pytest.param(lambda headers: copy.deepcopy(headers).get("cookie"), id="deepcopy"),
        pytest.param(lambda headers: pickle.loads(pickle.dumps(headers))["cookie"], id="pickle"),
    ],
)
def test_every_way_of_reading_raises(use: Callable[[Any], object]) -> None:
    with pytest.raises(TerminalError, match=SETTING):
        use(PartialHeaders({WITHHELD_HEADER: "cookie"}))


def test_credential_can_be_removed_or_replaced() -> None:
    headers = PartialHeaders({WITHHELD_HEADER: "cookie"})
    del headers["cookie"]
    assert headers.pop("cookie", None) is None
    headers["cookie"] = "mine"
    assert headers.get("cookie") == "mine"
    with pytest.raises(KeyError):
        headers["authorization"]

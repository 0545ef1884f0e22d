"""Webhooks of other systems, at the ingress of a running node."""

import asyncio
import hashlib
import hmac
import json
import time
from pathlib import Path
from urllib.parse import urlencode

import pytest
from tests.node.webhooks.receiver import SAMPLE, Scene, with_node
from tests.support.polling import until

from perdure.cli.main import run
from perdure.core.ids import format_awakeable_id, parse_invocation_id
from perdure.node.webhooks.signatures import sign

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
JSON, FORM = "application/json", "application/x-www-form-urlencoded"
TAKE = f"service://{SAMPLE}/take"


@pytest.fixture(autouse=True)
def secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOOK_SECRET", SECRET)


def standard(id: str, body: bytes, secret: str = SECRET) -> dict[str, str]:
    now = int(time.time())
    return {
        "content-type": "application/json",
        "webhook-id": id,
        "webhook-timestamp": str(now),
        "webhook-signature": sign([secret], id, now, body),
        "x-restate-internal": "forged",
        "x-perdure-caller": "forged",
    }


async def put(scene: Scene, name: str, **settings: object) -> None:
    body = {"verify": "standard", "secrets": ["env:HOOK_SECRET"], "to": TAKE, **settings}
    response = await scene.admin("PUT", f"/perdure/webhooks/{name}", body)
    assert response.status == 200, response
    assert response.json()["url"] == f"{scene.ingress_url}perdure/webhooks/{name}"


def test_delivery_calls_once(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        await put(scene, "shop")
        body = b'{ "spaces":  "count" }'
        path = "/perdure/webhooks/shop"
        first, again = [await scene.ingress(path, body, standard("msg_1", body)) for _ in range(2)]
        assert (first.status, again.status) == (202, 202)
        assert first.json()["status"] == "Accepted"
        assert again.json() == {**first.json(), "status": "PreviouslyAccepted"}
        await scene.ingress(path, body, standard("msg_2", body))
        await until(lambda: len(scene.taken) == 2)
        found = await scene.admin("GET", f"/perdure/invocations/{first.json()['invocationId']}")
        periods = found.json()["completion_retention_ms"], found.json()["journal_retention_ms"]
        assert periods == (4 * 86_400_000, 86_400_000)  # providers redeliver for three days
        call = scene.taken[0]
        assert call.input == body
        names = {name for name, _ in call.headers}
        assert "webhook-id" in names
        assert not {"x-restate-internal", "x-perdure-caller"} & names

    with_node(tmp_path, work)


@pytest.mark.slow
def test_event_in_a_form_is_unpacked(tmp_path: Path) -> None:
    """GitHub sends forms, unless it is set up for JSON."""

    async def work(scene: Scene) -> None:
        await put(scene, "code", verify="github")
        event = rb'{"ref": "a&b=\u00e9 %", "half": "\ud83d"}'
        for number, body in enumerate((urlencode({"payload": event}).encode(), event)):
            signature = hmac.new(SECRET.encode(), body, hashlib.sha256).hexdigest()
            headers = {
                "content-type": "application/json"
                if number
                else "application/x-www-form-urlencoded",
                "x-hub-signature-256": f"sha256={signature}",
                "x-github-delivery": str(number),
            }
            assert (await scene.ingress("/perdure/webhooks/code", body, headers)).status == 202
        await until(lambda: len(scene.taken) == 2)
        for call in scene.taken:
            assert call.input == event
            assert dict(call.headers)["content-type"] == JSON

    with_node(tmp_path, work)


@pytest.mark.slow
def test_wrong_requests_leave_no_trace(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        await put(scene, "shop")
        path, body = "/perdure/webhooks/shop", b"{}"
        refused = await scene.ingress(path, body, standard("m", body, "whsec_AAAA"))
        assert (refused.status, "matches" in refused.json()["message"]) == (401, True)
        assert (await scene.ingress(path, b"{} ", standard("m", body))).status == 401
        assert (await scene.ingress("/perdure/webhooks/other", body)).status == 404
        listed = await scene.admin("GET", f"/perdure/invocations?service={SAMPLE}")
        assert listed.json()["invocations"] == []
        assert await scene.metrics() == [
            'perdure_webhooks_total{outcome="wrong_signature",webhook="shop"} 2.0'
        ]
        await put(scene, "shop", disabled=True)
        assert (await scene.ingress(path, body, standard("m", body))).status == 404

    with_node(tmp_path, work)


@pytest.mark.slow
def test_closed_port_takes_signed_webhooks_only(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        await put(scene, "signed")
        await put(scene, "open", verify="none", secrets=[])
        assert (await scene.ingress("/perdure/webhooks/open", b"{}")).status == 202
        await scene.admin("PATCH", "/perdure/access", {"ingress": "closed"})
        assert (await scene.ingress(f"/{SAMPLE}/take", b"{}")).status == 401
        assert (await scene.ingress("/perdure/webhooks/open", b"{}")).status == 403
        sent = await scene.ingress("/perdure/webhooks/signed", b"{}", standard("m", b"{}"))
        assert sent.status == 202

    with_node(tmp_path, work)


@pytest.mark.slow
def test_webhook_completes_awakeable(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        await put(scene, "approvals", to="awakeable:{input:/callback/id}")
        waiting = await scene.send("hang")
        await scene.until(waiting, "running")
        id = format_awakeable_id(parse_invocation_id(waiting), 17)
        body = json.dumps({"callback": {"id": id}, "is_approved": True}).encode()
        path = "/perdure/webhooks/approvals"
        assert (await scene.ingress(path, body, standard("m", body))).status == 202
        found = await scene.admin("GET", f"/perdure/invocations/{waiting}/journal/1?part=value")
        assert found.body == body, found
        wrong = b'{"callback": {}}'
        assert (await scene.ingress(path, wrong, standard("m", wrong))).status == 400

    with_node(tmp_path, work)


@pytest.mark.slow
def test_command_line_and_plain_hmac(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def work(scene: Scene) -> None:
        async def perdure(*words: str) -> tuple[int, str, str]:
            code = await asyncio.to_thread(
                run, ["webhooks", *words, "--admin-url", scene.admin_url]
            )
            return code, *capsys.readouterr()

        signed = ["--verify", "hmac", "--header", "X-Shop-Signature", "--id-header", "X-Shop-Id"]
        target = ["--to", TAKE, "--secret", "env:HOOK_SECRET"]
        code, shown, _ = await perdure("create", "shop", *signed, *target)
        assert (code, "/perdure/webhooks/shop\n" in shown) == (0, True)
        signature = hmac.new(SECRET.encode(), b"{}", hashlib.sha256).hexdigest()
        headers = {"x-shop-signature": signature, "x-shop-id": "1"}
        for _ in range(2):
            sent = await scene.ingress("/perdure/webhooks/shop", b"{}", headers)
            assert sent.status == 202
        await until(lambda: len(scene.taken) == 1)
        assert "hmac" in (await perdure("list"))[1]
        assert (await perdure("remove", "shop", "--yes"))[0] == 0
        assert (await perdure("describe", "shop"))[0] == 1
        assert len(scene.taken) == 1

    with_node(tmp_path, work)


WRONG = [
    ({"secrets": []}, "needs a secret"),
    ({"verify": "none"}, "doesn't use a secret"),
    ({"verify": "hmac"}, "needs the name"),
    ({"header": "x"}, "doesn't accept the name"),
    ({"verify": "hmac", "header": "X-Signature "}, "not a valid header name"),
    ({"verify": "hmac", "header": "x", "id_header": "X-Id:"}, "not a valid header name"),
    ({"secrets": ["env:MISSING_SECRET"]}, "no environment variable MISSING_SECRET"),
    ({"secrets": ["file:/does/not/exist"]}, "No such file"),
    ({"to": "service://Missing/take"}, "register it first"),
    ({"to": f"service://{SAMPLE}/key/take"}, "key separately"),
    ({"to": "awakeable:sign_1abc"}, "where to find the id"),
    ({"key": "{input:/a}"}, "has no key"),
    ({"key": "{input:/a"}, "brace"),
]


@pytest.mark.slow
def test_wrong_settings(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        right = {"verify": "standard", "secrets": ["env:HOOK_SECRET"], "to": TAKE}
        for settings, message in WRONG:
            response = await scene.admin("PUT", "/perdure/webhooks/x", {**right, **settings})
            assert response.status in (400, 422), (settings, response)
            assert message in response.json()["message"], response
        assert (await scene.admin("GET", "/perdure/webhooks")).json() == {"webhooks": []}

    with_node(tmp_path, work)

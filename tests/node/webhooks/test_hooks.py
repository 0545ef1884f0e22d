"""Hooks of a running node: events reach handlers and URLs."""

import asyncio
import base64
import hashlib
import hmac
import json
from pathlib import Path

import pytest
from tests.admin.api.running_node import request
from tests.node.webhooks.receiver import SAMPLE, Receiver, Scene, serving, with_node
from tests.support.polling import until

from perdure.cli.main import run
from perdure.node.webhooks import delivery
from perdure.web.server import Exchange

KEYS = [b"a" * 32, b"b" * 32]


def header(exchange: Exchange, name: str) -> str:
    found = exchange.header(name.encode())
    assert found is not None, name
    return found.decode()


def test_signed_event_arrives_once_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OLD_SECRET", f"whsec_{base64.b64encode(KEYS[0]).decode()}")
    file = tmp_path / "secret"
    file.write_text(f"{base64.b64encode(KEYS[1]).decode()}\n")

    async def work(scene: Scene) -> None:
        receiver = Receiver([500, 204], [(b"retry-after", b"0")])
        async with serving(receiver) as url:
            places = ["env:OLD_SECRET", f"file:{file}"]
            await scene.put_hook("pager", to=url, include=["input"], secrets=places)
            failed = await scene.send("fail", b'"tea"')
            await until(lambda: len(receiver.got) == 2)
            (made,) = await scene.deliveries("pager")
            done = await scene.until(made["id"], "completed")
        assert done["invoked_by"] == "hook"
        assert done["invoked_by_id"] == failed
        event, again = receiver.events()
        assert event == again
        assert event["source"] == "/perdure/localcluster"
        assert event["data"]["failure"] == {"code": 418, "message": 'a teapot got "tea"'}
        assert (event["data"]["invocation"], event["data"]["input"]) == (failed, '"tea"')
        for exchange in receiver.got:
            assert exchange.target == "/events?from=perdure"
            id, timestamp = header(exchange, "webhook-id"), header(exchange, "webhook-timestamp")
            assert id == event["id"]
            content = f"{id}.{timestamp}.".encode() + exchange.body
            digests = [hmac.new(key, content, hashlib.sha256).digest() for key in KEYS]
            expected = " ".join(f"v1,{base64.b64encode(each).decode()}" for each in digests)
            assert header(exchange, "webhook-signature") == expected

    with_node(tmp_path / "data", work)


@pytest.mark.slow
def test_repeated_failures_are_one_event(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        await scene.put_hook("all", to=f"service://{SAMPLE}/take", events=["retrying", "failed"])
        await scene.send("stumble")
        await until(lambda: len(scene.taken) == 2)
        got = [json.loads(call.input) for call in scene.taken]
        attempts = {event["type"].rpartition(".")[2]: event["data"]["attempts"] for event in got}
        assert attempts == {"retrying": 3, "failed": 5}

    with_node(tmp_path, work)


@pytest.mark.slow
def test_handler_gets_events(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        await scene.put_hook(
            "dead-letters",
            to=f"service://{SAMPLE}/take",
            events=["failed", "completed"],
            handlers=[f"{SAMPLE}/fail", f"{SAMPLE}/take"],
        )
        tested = await scene.admin("POST", "/perdure/hooks/dead-letters/test")
        assert tested.json()["is_accepted"]
        assert scene.taken.pop().input.count(b"perdure.invocation.test") == 1
        await scene.send("succeed")
        await scene.send("fail")
        await until(lambda: len(scene.taken) == 1)
        # What a hook has called makes no event, or this would go on forever.
        await scene.until(scene.taken[0].id, "completed")
        assert dict(scene.taken[0].headers)["x-perdure-hook"] == "dead-letters"
        await scene.admin("DELETE", "/perdure/hooks/dead-letters")
        await scene.until(await scene.send("fail"), "completed")
        assert len(scene.taken) == 1

    with_node(tmp_path, work)


@pytest.mark.slow
def test_operators_see_hooks(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        receiver = Receiver([500, 200])
        async with serving(receiver) as url:
            await scene.put_hook("pager", to=url, handlers=[f"{SAMPLE}/*"])
            await scene.send("fail")
            await until(lambda: len(receiver.got) == 2)
            statement = "select name, events, handlers, target_service_key from perdure_hooks"
            rows = (await scene.admin("POST", "/query", {"query": statement})).json()["rows"]
            assert rows == [
                {
                    "name": "pager",
                    "events": ["failed", "paused"],
                    "handlers": [f"{SAMPLE}/*"],
                    "target_service_key": "pager",
                }
            ]
            assert await scene.metrics() == [
                'perdure_hook_events_total{event="failed",hook="pager"} 1.0',
                'perdure_hook_deliveries_total{hook="pager",outcome="delivered"} 1.0',
                'perdure_hook_deliveries_total{hook="pager",outcome="failed"} 1.0',
            ]

    with_node(tmp_path, work)


@pytest.mark.slow
def test_receiver_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "HOOK_TIMEOUT_MS", 50)

    async def work(scene: Scene) -> None:
        receiver = Receiver([0])
        async with serving(receiver) as url:
            await scene.put_hook("pager", to=url)
            await scene.send("fail")
            (made,) = await until(lambda: scene.deliveries("pager"))
            await until(
                lambda: scene.admin("GET", f"/perdure/invocations/{made['id']}"),
                lambda response: b"didn't respond within 50 ms" in response.body,
            )
            await until(lambda: len(receiver.got) >= 2, what="a retry")

    with_node(tmp_path, work)


@pytest.mark.slow
def test_receiver_that_redirects_or_is_gone(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        receiver = Receiver([302, 410], [(b"location", b"/there")])
        async with serving(receiver) as url:
            await scene.put_hook("pager", to=url)
            await scene.send("fail")
            await until(lambda: len(receiver.got) == 2)
            (made,) = await scene.deliveries("pager")
            done = await scene.until(made["id"], "completed")
        messages = [event["failure"]["message"] for event in done["events"] if "failure" in event]
        assert "Redirects aren't followed" in messages[0]
        assert (done["result"]["kind"], done["result"]["code"]) == ("failure", 410)
        assert len(receiver.got) == 2

    with_node(tmp_path, work)


@pytest.mark.slow
def test_delivery_is_paused_after_days(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "HOOK_RETRIES_MS_MAX", -1)

    async def work(scene: Scene) -> None:
        receiver = Receiver([500, 200])
        async with serving(receiver) as url:
            await scene.put_hook("pager", to=url)
            await scene.send("fail")
            await until(lambda: len(receiver.got) == 1)
            (made,) = await scene.deliveries("pager")
            await scene.until(made["id"], "paused")
            await scene.admin("PATCH", f"/invocations/{made['id']}/resume")
            await until(lambda: len(receiver.got) == 2)
            await scene.until(made["id"], "completed")

    with_node(tmp_path, work)


@pytest.mark.slow
def test_command_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def work(scene: Scene) -> None:
        async def perdure(*words: str) -> tuple[int, str, str]:
            code = await asyncio.to_thread(run, ["hooks", *words, "--admin-url", scene.admin_url])
            return code, *capsys.readouterr()

        receiver = Receiver([200, 503])
        async with serving(receiver) as url:
            code, shown, _ = await perdure(
                "create", "pager", "--to", url, "--on", "failed,cancelled"
            )
            assert (code, "failed, canceled" in shown) == (0, True)
            code, _, told = await perdure("test", "pager")
            assert (code, "accepted the event" in told) == (0, True)
            assert receiver.events()[0]["type"] == "perdure.invocation.test"
            code, _, told = await perdure("test", "pager")
            assert (code, "responded with status 503" in told) == (1, True)
            assert "pager" in (await perdure("list"))[1]
            await scene.send("fail")
            await until(lambda: len(receiver.got) >= 3)
            code, shown, _ = await perdure("describe", "pager")
            assert (code, shown.count("inv_1")) == (0, 1)
            assert (await perdure("remove", "pager", "--yes"))[0] == 0
            assert (await perdure("describe", "pager"))[0] == 1
        code, _, told = await perdure("create", "x", "--to", url, "--for", "")
        assert (code, "the value is empty" in told) == (
            2,
            True,
        )  # it would get events of all handlers
        code, _, told = await perdure("create", "x", "--to", url, "--secret", "hunter2")
        assert code == 1
        assert "hunter2" not in told
        assert "env:NAME" in told

    with_node(tmp_path, work)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"to": "ftp://host/x"}, "expected http"),
        ({"to": "https://user:word@host/"}, "sign events"),
        ({"to": "service://Missing/take"}, "there is no service 'Missing'"),
        ({"to": f"service://{SAMPLE}/missing"}, "there is no handler"),
        ({"to": f"service://{SAMPLE}/take", "secrets": ["env:A"]}, "only requests to a URL"),
        ({"to": "http://host/", "events": ["exploded"]}, "'exploded' is not one of completed"),
        ({"to": "http://host/", "events": []}, "specify at least one"),
        ({"to": "http://host/", "include": ["state"]}, "'state' is not one of input"),
        ({"to": "http://host/", "handlers": ["a b"]}, "such as Billing/*"),
    ],
)
def test_wrong_settings(
    settings: dict[str, object], message: str, refusals: dict[str, str]
) -> None:
    assert message in refusals[str(settings)]


@pytest.fixture(scope="module")
def refusals(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Returns the messages for all wrong settings, from one node."""
    found = dict[str, str]()
    (marker,) = test_wrong_settings.pytestmark  # type: ignore[attr-defined]

    async def work(scene: Scene) -> None:
        for settings, _ in marker.args[1]:
            response = await scene.admin("PUT", "/perdure/hooks/x", settings)
            assert response.status == 422, response
            found[str(settings)] = response.json()["message"]

    with_node(tmp_path_factory.mktemp("node"), work)
    return found


@pytest.mark.slow
def test_viewer_sees_no_secret_in_a_url(tmp_path: Path) -> None:
    async def work(scene: Scene) -> None:
        origin, handler = scene.ingress_url.rstrip("/"), f"service://{SAMPLE}/take"
        urls = {"bare": f"{origin}?token=1", "path": f"{origin}/token", "handler": handler}
        for name, url in urls.items():
            await scene.put_hook(name, to=url, disabled=True)

        async def shown_to(role: str) -> list[str]:
            created = await scene.admin("POST", "/perdure/keys", {"name": role, "role": role})
            headers = {"authorization": f"Bearer {created.json()['key']}"}
            responses = [
                await asyncio.to_thread(
                    request, scene.admin_url, "GET", f"/perdure/hooks/{name}", b"", headers
                )
                for name in urls
            ]
            return [response.json()["to"] for response in responses]

        assert await shown_to("admin") == [*urls.values()]
        assert await shown_to("viewer") == [f"{origin}/…", f"{origin}/…", handler]

    with_node(tmp_path, work)

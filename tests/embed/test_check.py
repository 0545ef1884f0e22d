"""``perdure check``: new code is tried with journals in flight."""

import asyncio
import json
import stat
from contextlib import closing
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

import pytest
from tests.support.command_line import run_perdure
from tests.support.polling import until

from perdure import App, Client, Embedded, Service, awakeable, step
from perdure.admin.api.reruns import replay
from perdure.embed.check.interfaces import find_changes, find_refusal
from perdure.embed.check.journals import load
from perdure.node.invoker.protocol import journal_replay
from perdure.sdk.serving.check.narrowing import find_narrowing
from perdure.sdk.serving.replay import Recording
from perdure.sdk.serving.replay import replay as replay_recording
from perdure.testing import Durable, ReplayDiffers

_PROGRAM = """
import asyncio
from perdure import App, Service, TerminalError, awakeable, changed, step

shop = Service("Shop", elsewhere=True)

@step
async def reserve(item: str) -> {reserved}:
    raise AssertionError("a check runs no step")

@step
async def charge(cents: int) -> int:
    raise AssertionError("a check runs no step")

@shop.handler
async def buy({arguments}) -> int:
    {body}
    await awakeable(bool)
    return 1

app = App(shop)
"""
_LINE = _PROGRAM.splitlines().index("    {body}") + 1
_KEPT = "await reserve(item); await charge(900)"

shop = Service("Shop", elsewhere=True)


@step
async def reserve(item: str) -> str:
    return item


@step
async def charge(cents: int) -> int:
    return cents


@shop.handler
async def buy(item: str) -> int:
    await reserve(item)
    await charge(900)
    await awakeable(bool)
    return 1


@shop.handler
async def refund(item: str) -> None: ...


def _write(folder: Path, body: str, arguments: str = "item: str", reserved: str = "str") -> Path:
    file = folder / f"shop_{abs(hash((body, arguments, reserved)))}.py"
    file.write_text(_PROGRAM.format(body=body, arguments=arguments, reserved=reserved))
    return file


def _check(program: Path, *options: str) -> tuple[int, str]:
    done = run_perdure("check", f"{program}:app", *options, code=None)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.long
def test_server_is_asked_for_what_is_in_flight(tmp_path: Path) -> None:
    async def work() -> None:
        async with Embedded(tmp_path / "data", shop, admin="127.0.0.1:0") as engine:
            for item in ("tea", "milk", "rice"):
                await engine.send(buy, item)
            await _wait_for(engine.admin_url, 3)
            server = ("--server", engine.admin_url, "--save", str(tmp_path / "journals"))
            fits = _write(tmp_path, _KEPT)
            code, text = await asyncio.to_thread(_check, fits, *server)
            assert code == 1 and "Shop/refund was removed" in text
            assert "3 of 3 in-flight invocations can continue" in text
            noisy = "print(item); __import__('logging').error(item)"
            swapped = _write(tmp_path, f"{noisy}; await charge(900); await reserve(item)")
            with swapped.open("a") as file:
                file.write("with open(f'{__file__}.imports', 'a') as log: log.write('once')\n")
            code, text = await asyncio.to_thread(_check, swapped, *server)
            assert code == 1 and text.startswith("Shop/buy: 3 invocations can't continue")
            assert "@buy.previous" in text
            assert "Traceback" not in text and "will be retried" not in text
            assert (
                'recorded #1  step "reserve"' in text and f"{swapped.name}:{_LINE} in buy" in text
            )

    asyncio.run(work())
    assert [each.read_text() for each in tmp_path.glob("*.imports")] == ["once"]
    files = sorted((tmp_path / "journals").rglob("*.v*"))
    assert len(files) == 3
    assert {stat.S_IMODE(file.stat().st_mode) for file in files} == {0o600}
    assert len([*load(tmp_path / "journals")]) == 3
    with pytest.MonkeyPatch.context() as patch, closing(Durable(patch)) as durable:
        durable.serve(shop)
        durable.replay(tmp_path / "journals")
        durable.serve(App(Service("Shop", elsewhere=True)))
        with pytest.raises(ReplayDiffers, match="Shop/buy doesn't exist"):
            durable.replay(tmp_path / "journals")


@pytest.mark.long
def test_call_that_has_not_started_needs_a_readable_input(tmp_path: Path) -> None:
    async def work() -> None:
        async with Embedded(None, shop, admin="127.0.0.1:0") as engine:
            await engine.using(delay=3600).send(buy, "tea")
            server = ("--server", engine.admin_url)
            runs = "raise KeyError('a check runs no handler that has not run')"
            fits = _write(tmp_path, runs, "item: str, count: int = 1")
            _, text = await asyncio.to_thread(_check, fits, *server)
            assert "1 of 1 in-flight invocation can continue" in text
            code, text = await asyncio.to_thread(
                _check, _write(tmp_path, runs, "item: int"), *server
            )
            assert code == 1 and text.startswith("Shop/buy: 1 invocation can't continue")
            assert "buy rejects it: item: Expected `int`, got `str`" in text

    asyncio.run(work())


@pytest.mark.long
def test_large_journals_do_not_stop_the_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_replay, "ADMIN_FORWARD_BYTES_MAX", 1000)
    monkeypatch.setattr(journal_replay, "INSPECTION_BYTES_MAX", 1000)

    async def read_without_pages(*arguments: Any) -> journal_replay.Replay:
        """Ignores ``from``, as release 0.5.0 does."""
        return await journal_replay.read_replay(*arguments[:3])

    async def work() -> None:
        async with Embedded(None, shop, admin="127.0.0.1:0") as engine:
            await engine.send(buy, "tea")
            large = await engine.send(buy, "tea" * 1000)
            await _wait_for(engine.admin_url, 2)
            program = _write(tmp_path, _KEPT)
            with program.open("a") as file:
                file.write("@shop.handler\nasync def refund(item: str) -> None: ...\n")
                file.write("app = App(shop)\n")
            arguments = (program, "--server", engine.admin_url)
            code, text = await asyncio.to_thread(_check, *arguments)
            assert code == 0 and "2 of 2 in-flight invocations can continue" in text
            monkeypatch.setattr(replay, "read_replay", read_without_pages)
            code, text = await asyncio.to_thread(_check, *arguments)
            assert code == 1 and f"{large.id} was not checked" in text
            assert "1 of 2 in-flight invocations can continue" in text
            assert "1 could not be checked" in text and "--allow-skipped" in text
            code, text = await asyncio.to_thread(_check, *arguments, "--allow-skipped", "--json")
            assert code == 0
            assert [each["invocation"] for each in json.loads(text)["skipped"]] == [large.id]

    asyncio.run(work())


@pytest.fixture(scope="module")
def recording(tmp_path_factory: pytest.TempPathFactory) -> Recording:
    """The journal of a purchase of tea that waits for its approval."""

    async def work() -> Recording:
        async with Embedded(tmp_path_factory.mktemp("data"), shop, admin="127.0.0.1:0") as engine:
            sent = await engine.send(buy, "tea")
            await _wait_for(engine.admin_url, 1)
            async with Client(engine.admin_url) as admin:
                path = f"/perdure/invocations/{sent.id}/replay"
                return Recording("Shop", "buy", 7, await admin.request("GET", path, b"", {}))

    return asyncio.run(work())


@pytest.mark.parametrize(
    ("body", "options", "expected"),
    [
        (_KEPT, {}, []),
        ('if changed("audit"): await audit()\n    ' + _KEPT, {}, []),
        ("await charge(1); " + _KEPT, {}, ['#1  step "reserve"', 'step "charge"', "LINE in buy"]),
        ("await reserve(item)", {}, ['#3  step "charge"', "LINE in buy", "#1, LINE in buy"]),
        ("return 1", {}, ['#1  step "reserve"', "the end of the handler"]),
        (
            'await reserve(item); raise TerminalError("sold out")',
            {},
            ['#3  step "charge"', 'with the error "sold out"', "LINE in buy"],
        ),
        ("await asyncio.Event().wait()", {}, ['#1  step "reserve"', "the code waits"]),
        (
            "await reserve(item); {}['tea']",
            {},
            ['next is step "charge"', "KeyError: 'tea'", "LINE in buy"],
        ),
        (
            _KEPT,
            {"reserved": "int"},
            ["the result of reserve", "Expected `int`, got `str`", "LINE in buy"],
        ),
        (_KEPT, {"arguments": "item: int"}, ["the input", "buy rejects it: item: Expected `int`"]),
        (_KEPT, {"arguments": "item: str, count: int"}, ["the input", "buy rejects it"]),
    ],
)
def test_trouble_names_record_and_line(
    tmp_path: Path, recording: Recording, body: str, options: dict[str, str], expected: list[str]
) -> None:
    program = _write(tmp_path, body, **options)
    problem = _find_problem(_load(program), recording)
    if not expected:
        assert problem is None
    else:
        assert problem is not None and not problem.is_harmless
        for text in expected:
            assert text.replace("LINE", f"{program.name}:{_LINE}") in problem.text, problem.text


def test_failure_of_before_is_no_difference(tmp_path: Path, recording: Recording) -> None:
    app = _load(_write(tmp_path, "await reserve(item); {}['tea']"))
    problem = _find_problem(app, recording)
    assert problem is not None
    message = problem.text.partition("now          ")[2]
    assert _find_problem(app, recording._replace(failure=message)) is None


def test_vanished_handler_is_trouble(recording: Recording) -> None:
    problem = _find_problem(App(shop), recording._replace(handler="sell"))
    assert problem is not None and "Shop/sell doesn't exist" in problem.text


def test_interfaces_are_compared(tmp_path: Path) -> None:
    program = _load(_write(tmp_path, _KEPT, "item: str, count: int = 1"))
    number = {"type": "integer"}  # `item` alone is enough, but it is text
    known = [
        {"name": "buy", "input_description": "integer", "input_json_schema": number},
        {"name": "sell", "input_description": "none"},
    ]
    services = [
        {"name": "Shop", "ty": "Service", "deployment_id": "dp_1", "handlers": known},
        {"name": "Stock", "ty": "VirtualObject", "deployment_id": "dp_1", "handlers": []},
        {"name": "Other", "ty": "VirtualObject", "deployment_id": "dp_2", "handlers": []},
    ]
    deployments = [
        {"id": "dp_1", "services": [{"name": "Shop"}, {"name": "Stock"}]},
        {"id": "dp_2", "services": [{"name": "Other"}]},
    ]
    assert [each.text for each in find_changes(program, services, deployments)] == [
        "Shop/buy: the input changed from integer to string",
        "Shop/sell was removed",
        "Stock was removed",
    ]
    known[0] |= {"input_description": "string", "input_json_schema": {"type": "string"}}
    assert "Shop/buy" not in str(find_changes(program, services, deployments))


def test_program_that_a_server_would_refuse_is_named() -> None:
    nights = Service("Nights", elsewhere=True)

    @nights.handler(schedule="0 25 * * *")
    async def tidy_up() -> None: ...

    assert "Nights/tidy_up can't be used: cron '0 25 * * *': bad hour" in find_refusal(App(nights))
    assert not find_refusal(App(shop))


def test_unchanged_handlers_without_arguments_have_no_difference() -> None:
    lamp = Service("Lamp", elsewhere=True)

    @lamp.handler
    async def light() -> None: ...

    @lamp.handler
    async def load(content: bytes) -> None: ...

    def find(*declared: str) -> list[str]:
        handlers = [
            {"name": name, "input_description": "*/*", "metadata": {"perdure.input": text}}
            for name, text in zip(("light", "load"), declared, strict=True)
        ]
        old = {"name": "Lamp", "ty": "Service", "deployment_id": "dp_1", "handlers": handlers}
        return [each.text for each in find_changes(App(lamp), [old], [])]

    assert find(":1", "content:2") == []
    assert find("content:2", "content:2") == ["Lamp/light: it no longer accepts input"]


_OPTIONAL = {"anyOf": [{"type": "string"}, {"type": "null"}]}
_ORDER = {"type": "object", "properties": {"item": {"type": "string"}}, "required": ["item"]}


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({"type": "integer"}, {"type": "number"}, []),
        ({"type": "number"}, {"type": "integer"}, ["the input changed from number to integer"]),
        ({}, {"type": "string"}, ["the input changed from any value to string"]),
        ({"type": "string"}, {}, []),
        ({"type": "string"}, _OPTIONAL, []),
        (_OPTIONAL, {"type": "string"}, ["the input can no longer be null"]),
        ({"type": ["string", "null"]}, _OPTIONAL, []),
        ({"enum": ["a", "b"]}, {"enum": ["a"]}, ["the input can no longer be 'b'"]),
        ({"enum": ["a"]}, {"enum": ["a", "b"]}, []),
        ({"enum": ["a"]}, {"type": "string"}, []),
        ({"type": "string"}, {"enum": ["a"]}, ["the input must be one of 'a'"]),
        ({"type": "integer"}, {"type": "integer", "minimum": 1}, ["the input has minimum 1"]),
        ({"type": "integer", "minimum": 1}, {"type": "integer", "minimum": 0}, []),
        ({"type": "string", "maxLength": 9}, {"type": "string", "maxLength": 8}, ["maxLength 8"]),
        (_ORDER, {**_ORDER, "required": ["item", "count"]}, ["count is required"]),
        ({**_ORDER, "required": []}, _ORDER, ["item is required"]),
        (_ORDER, {"type": "object", "additionalProperties": False}, ["item is no longer accepted"]),
        (
            {"type": "array", "items": _ORDER},
            {"$defs": {"O": {"type": "integer"}}, "type": "array", "items": {"$ref": "#/$defs/O"}},
            ["[] changed from object to integer"],
        ),
    ],
)
def test_narrowing(old: dict[str, Any], new: dict[str, Any], expected: list[str]) -> None:
    found = find_narrowing(old, new)
    assert len(found) == len(expected)
    assert all(text in each for text, each in zip(expected, found, strict=True)), found


def test_types_that_contain_themselves_are_compared() -> None:
    tree = {"type": "object", "properties": {"child": {"$ref": "#/$defs/Tree"}}}
    document = {"$ref": "#/$defs/Tree", "$defs": {"Tree": tree}}
    assert find_narrowing(document, document) == []


def _find_problem(app, recording):
    return asyncio.run(replay_recording(app, recording)).problem


def _load(program: Path) -> App:
    found = spec_from_file_location(program.stem, program)
    assert found is not None and found.loader is not None
    module = module_from_spec(found)
    found.loader.exec_module(module)
    app: App = module.app
    return app


async def _wait_for(url: str, count: int) -> None:
    """Waits until invocations have recorded all their commands."""
    async with Client(url) as client, asyncio.timeout(60):
        path = "/perdure/invocations?status=running,suspended"

        async def count_ready() -> int:
            found = json.loads(await client.request("GET", path, b"", {}))["invocations"]
            return sum(each.get("command_count", 0) >= 3 for each in found)

        await until(count_ready, lambda ready: ready == count)

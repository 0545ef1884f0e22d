"""Agents of the OpenAI Agents SDK in handlers, with its scripted model."""

import asyncio
import json
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import Any

import httpx2
import pytest
from agents import Agent, ModelProvider, OpenAIProvider, RunConfig, Runner, function_tool
from agents.exceptions import ModelBehaviorError
from agents.models.interface import Model
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from openai import BadRequestError, RateLimitError
from openai.types.responses import ResponseCompletedEvent
from tests.integrations.differential.provider import Provider, failing, script

from perdure import Object, Retry, Service, TerminalError, awakeable, handler, state, step
from perdure.ai.openai_agents import DurableModel, StateSession, durable_models
from perdure.ai.openai_records import dump_event, dump_stream, load_stream
from perdure.testing import Durable, Stuck

CITIES = ("Rome", "Oslo", "Lima")


class Scripted(ModelProvider):
    def __init__(self, *script: Any) -> None:
        self.model = ScriptedModel(script)

    def get_model(self, model_name: str | None) -> Model:
        return self.model


def serve(agent: Agent[Any], provider: ModelProvider, **options: Any) -> Any:
    config = RunConfig(model_provider=durable_models(provider, **options), tracing_disabled=True)
    chat = Service("Chat", elsewhere=True)

    @chat.handler
    async def ask(question: str) -> str:
        result = await Runner.run(agent, question, run_config=config)
        return str(result.final_output)

    return ask


def failure(kind: type[Any], status: int, headers: dict[str, str]) -> Exception:
    request = httpx2.Request("POST", "http://model.invalid/")
    error: Exception = kind(
        "no", response=httpx2.Response(status, headers=headers, request=request), body=None
    )
    return error


def test_parallel_tools_and_requests_run_once(durable: Durable) -> None:
    asked = list[str]()

    @function_tool
    @step
    async def weather(city: str) -> str:
        asked.append(city)
        return f"{city} 20"

    calls = [function_call("weather", {"city": city}, call_id=city) for city in CITIES]
    provider = Scripted(calls, [assistant_message("warm")])
    agent = Agent(name="helper", model="small", tools=[weather])
    run = durable.run(serve(agent, provider), "How warm is it?")
    assert run.result == "warm"
    assert sorted(asked) == sorted(CITIES)
    assert run.journal == ["step model small", *["step weather"] * 3, "step model small"]
    provider.model.assert_complete()


def test_tool_waits_for_an_approval(durable: Durable) -> None:
    sent = list[str]()

    @step
    def ask_a_person(answer_id: str) -> None:
        sent.append(answer_id)

    @function_tool
    async def refund(cents: int) -> str:
        answer = awakeable(bool)
        await ask_a_person(answer.id)
        return "paid" if await answer else "refused"

    provider = Scripted(
        [function_call("refund", {"cents": 990}, call_id="1")], [assistant_message("done")]
    )
    agent = Agent(name="helper", model="small", tools=[refund])
    run = durable.run(serve(agent, provider), "I want my money back")
    assert not run.has_ended
    durable.resolve(sent[0], False)
    assert run.result == "done"
    assert "refused" in json.dumps(provider.model.last_call.input)  # type: ignore[union-attr]


@pytest.mark.parametrize("is_streamed", [False, True])
def test_framework_asks_for_approvals(durable: Durable, is_streamed: bool) -> None:
    """It finds the calls that a person has approved among those that it got from the model."""
    hooks, paid = list[str](), list[int]()

    @step
    def ask_a_person(answer_id: str) -> None:
        hooks.append(answer_id)

    @function_tool(needs_approval=True)
    @step
    def refund(cents: int) -> str:
        paid.append(cents)
        return "paid"

    calls = [function_call("refund", {"cents": cents}, call_id=f"{cents}") for cents in (5, 6)]
    agent = Agent(name="helper", model="small", tools=[refund])
    provider = durable_models(Scripted(calls, [assistant_message("done")]))
    config = RunConfig(model_provider=provider, tracing_disabled=True)
    service = Service("Approvals", elsewhere=True)

    async def run_agent(given: Any) -> Any:
        if not is_streamed:
            return await Runner.run(agent, given, run_config=config)
        result = Runner.run_streamed(agent, given, run_config=config)
        async for _ in result.stream_events():
            pass
        return result

    @service.handler
    async def ask(question: str) -> str:
        result = await run_agent(question)
        state = result.to_state()
        for call in result.interruptions:
            answer = awakeable(bool)
            await ask_a_person(answer.id)
            state.approve(call) if await answer else state.reject(call)
        return str((await run_agent(state)).final_output)

    run = durable.run(ask, "I want my money back")
    durable.resolve(hooks[0], True)
    durable.resolve(hooks[1], False)
    assert run.result == "done"
    assert paid == [5]


def test_provider_says_when_to_try_again(durable: Durable) -> None:
    busy = failure(RateLimitError, 429, {"retry-after": "7200"})
    provider = Scripted(ModelStep.raise_error(busy), [assistant_message("hello")])
    began = durable.now
    run = durable.run(serve(Agent(name="helper", model="small"), provider), "Hello")
    assert run.result == "hello"
    assert 7200 <= (durable.now - began).total_seconds() < 8000


def test_refused_request_ends_the_handler(durable: Durable) -> None:
    provider = Scripted(ModelStep.raise_error(failure(BadRequestError, 400, {})))
    with pytest.raises(TerminalError, match="BadRequestError"):
        _ = durable.run(serve(Agent(name="helper", model="small"), provider), "Hello").result


@pytest.mark.parametrize(
    ("message", "is_final"),
    [
        ("Chat Completions response terminated with finish_reason='length' but produced no", True),
        ("ChatCompletion response has no choices: {'message': 'no credit', 'code': 402}", True),
        ("ChatCompletion response has no choices: {'message': 'down', 'code': 502}", False),
        ("ChatCompletion response has no choices: {'message': 'down', 'code': None}", False),
    ],
)
def test_errors_in_chat_completions(durable: Durable, message: str, is_final: bool) -> None:
    failed = ModelStep.raise_error(ModelBehaviorError(message))
    provider = Scripted(failed, [assistant_message("hello")])
    run = durable.run(serve(Agent(name="helper", model="small"), provider), "Hello")
    assert run.tries("model small") == (1 if is_final else 2)


@pytest.fixture
def failing_provider() -> Iterator[HTTPServer]:
    """Answers with the status 200, and responses that have failed with these ``codes``."""

    class Answer(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            code = server.codes.pop(0) if server.codes else None  # type: ignore[attr-defined]
            text = {"type": "output_text", "text": "hello", "annotations": []}
            message = {"type": "message", "id": "1", "role": "assistant", "status": "completed"}
            response = {
                "id": "1",
                "object": "response",
                "created_at": 0,
                "model": "small",
                "status": "failed" if code else "completed",
                "error": {"code": code, "message": "no"} if code else None,
                "output": [] if code else [message | {"content": [text]}],
                "parallel_tool_calls": False,
                "tool_choice": "auto",
                "tools": [],
            }
            self.send_response(200)
            self.send_header("content-type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(response).encode())

        def log_message(self, *_: object) -> None: ...

    server = HTTPServer(("127.0.0.1", 0), Answer)
    thread = Thread(target=server.serve_forever)
    thread.start()
    yield server
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.mark.parametrize("code", ["invalid_prompt", "server_error"])
def test_failed_response_is_final_by_its_code(
    durable: Durable, failing_provider: Any, code: str
) -> None:
    failing_provider.codes = [code, "server_error"]
    url = f"http://127.0.0.1:{failing_provider.server_port}"
    provider = OpenAIProvider(api_key="none", base_url=url, use_responses=True)
    run = durable.run(serve(Agent(name="helper", model="small"), provider), "Hello")
    if code == "server_error":
        assert run.result == "hello"
    else:
        with pytest.raises(TerminalError, match="invalid_prompt"):
            _ = run.result
        assert failing_provider.codes == ["server_error"]  # there was one request


class Chat(Object, elsewhere=True):
    items = state(factory=list[dict[str, Any]])

    @handler
    async def say(self, text: str) -> int:
        model = DurableModel(ScriptedModel([[assistant_message("hello")]]))
        agent = Agent(name="helper", model=model)
        config = RunConfig(tracing_disabled=True)
        await Runner.run(agent, text, session=StateSession(self.items), run_config=config)
        return len(self.items)


def test_session_is_state_of_an_object(durable: Durable) -> None:
    assert durable.run(Chat("ada").say, "Hello").result == 2
    assert durable.run(Chat("ada").say, "Hello again").result == 4


def test_tokens_arrive_in_the_step(durable: Durable) -> None:
    tokens = list[str]()

    async def show(event: Any) -> None:
        if event.type == "response.output_text.delta":
            tokens.append(event.delta)

    chat = Service("Chat", elsewhere=True)
    provider = Scripted([assistant_message("It is warm")])
    models = durable_models(provider, on_event=show)
    config = RunConfig(model_provider=models, tracing_disabled=True)
    agent = Agent(name="helper", model="small")

    @chat.handler
    async def ask(question: str) -> str:
        result = Runner.run_streamed(agent, question, run_config=config)
        async for _ in result.stream_events():
            pass
        return str(result.final_output)

    assert durable.run(ask, "How warm is it?").result == "It is warm"
    assert "".join(tokens) == "It is warm"


def test_plain_tool_without_step_is_named(durable: Durable) -> None:
    @function_tool
    def weather() -> str:
        return "warm"

    provider = Scripted([function_call("weather", {}, call_id="1")])
    agent = Agent(name="helper", model="small", tools=[weather])
    with pytest.raises(Stuck, match=r"test_openai_agents.py:\d+ needs a thread"):
        _ = durable.run(serve(agent, provider), "How warm is it?").result


def test_tool_that_opens_a_file_is_named(durable: Durable) -> None:
    @function_tool
    async def read_notes() -> str:
        with open(__file__) as notes:  # noqa: ASYNC230
            return notes.read()

    provider = Scripted([function_call("read_notes", {}, call_id="1")], [assistant_message("read")])
    agent = Agent(name="helper", model="small", tools=[read_notes])
    with pytest.raises(Stuck, match=r"test_openai_agents.py:\d+ in read_notes opens"):
        _ = durable.run(serve(agent, provider), "What do my notes say?").result


def test_agent_without_await_is_refused(durable: Durable) -> None:
    chat = Service("Chat", elsewhere=True)

    @chat.handler
    async def ask(question: str) -> str:
        return str(Runner.run_sync(Agent(name="helper", model="small"), question).final_output)

    with pytest.raises(Stuck, match=r"run_sync.*\(test_openai_agents.py:\d+ in ask"):
        _ = durable.run(ask, "Hello").result


def test_agent_works_outside_of_handlers() -> None:
    config = RunConfig(
        model_provider=durable_models(Scripted([assistant_message("hello")])), tracing_disabled=True
    )
    result = asyncio.run(Runner.run(Agent(name="helper", model="small"), "Hi", run_config=config))
    assert result.final_output == "hello"


@pytest.mark.parametrize(("limit", "items"), [(None, [1, 2]), (0, []), (1, [2]), (3, [1, 2])])
def test_session_returns_the_latest_items(limit: int | None, items: list[int]) -> None:
    assert asyncio.run(StateSession([1, 2]).get_items(limit)) == items


@pytest.mark.parametrize("is_streamed", [False, True])
def test_model_may_ask_for_another_turn(durable: Durable, is_streamed: bool) -> None:
    progress = ModelStep(output=[assistant_message("one moment")], end_turn=False)
    model = DurableModel(ScriptedModel([progress, [assistant_message("done")]]))
    agent, config = Agent(name="helper", model=model), RunConfig(tracing_disabled=True)
    service = Service("Turns", elsewhere=True)

    @service.handler
    async def ask() -> str:
        if is_streamed:
            result = Runner.run_streamed(agent, "?", run_config=config)
            async for _ in result.stream_events():
                pass
        else:
            result = await Runner.run(agent, "?", run_config=config)
        return str(result.final_output)

    assert durable.run(ask).result == "done"


def test_prompt_cache_key_is_stable_for_each_invocation(durable):
    def find_keys(run):
        assert run.result == "done"
        return {each.model_settings.extra_args["prompt_cache_key"] for each in provider.model.calls}

    progress = ModelStep(output=[assistant_message("one moment")], end_turn=False)
    provider = Scripted(*[progress, [assistant_message("done")]] * 2)
    provider.model._supports_default_prompt_cache_key = lambda: True
    config = RunConfig(model_provider=durable_models(provider), tracing_disabled=True)
    service = Service("Cached", elsewhere=True)

    @service.handler
    async def ask() -> str:
        return (await Runner.run(Agent(name="helper"), "?", run_config=config)).final_output

    durable.serve(service, replay="each")
    assert len(find_keys(durable.run(ask))) == 1
    assert len(find_keys(durable.run(ask))) == 2


def test_client_does_not_multiply_the_attempts(durable):
    with Provider() as server:
        provider = OpenAIProvider(api_key="none", base_url=server.url)
        ask = serve(Agent(name="helper", model="small"), provider, retry=Retry(tries=2))
        with pytest.raises(TerminalError, match="failed 2 times"):
            _ = durable.run(ask, script(failing(500, 500, 500))).result
    assert len(server.requests) == 2


def test_stream_is_recorded_compactly():
    delta = {"type": "response.output_text.delta", "item_id": "msg_" + "0" * 50, "logprobs": []}
    deltas = [delta | {"delta": f"{n:4}", "sequence_number": n} for n in range(1000)]
    last = ResponseCompletedEvent.construct(type="response.completed", response={})
    record = json.dumps(dump_stream(deltas, last))
    assert len(record) < 15 * len(deltas)
    assert [*map(dump_event, load_stream(json.loads(record)))] == [*deltas, dump_event(last)]

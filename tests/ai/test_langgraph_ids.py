"""The IDs of LangGraph's messages are the same in every replay."""

import asyncio
from functools import cache
from itertools import repeat
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langchain_core.messages.content import create_text_block
from langgraph.graph import START, MessagesState, StateGraph, add_messages
from langgraph.graph.ui import push_ui_message, ui_message_reducer
from tests.ai.recorded_agents import porter

from perdure import Service, continue_as_new, step
from perdure.ai.langgraph import DurableModel
from perdure.testing import Durable

pytestmark = pytest.mark.slow

FORMS = {
    "message": HumanMessage,
    "without-id": lambda text: HumanMessage(text, id=None),
    "blocks": lambda text: HumanMessage(content_blocks=[create_text_block(text)]),
    "string": str,
    "dictionary": lambda text: {"role": "user", "content": text},
}


class Custom(TypedDict):
    messages: Annotated[list[Any], lambda left, right: add_messages(left, right)]


def edit(state):
    """Removes the message "stale", and redacts the message "secret"."""
    ids = {each.text: each.id for each in state["messages"]}
    return {"messages": [RemoveMessage(ids["stale"]), HumanMessage("***", id=ids["secret"])]}


def chain(*nodes, state=MessagesState):
    return StateGraph(state).add_sequence(nodes).add_edge(START, nodes[0].__name__).compile()


def handle(function):
    return Service("Chat", elsewhere=True).handler(function)


def texts(state):
    return [each.text for each in state["messages"]]


@step
async def note(ids: list[str]) -> list[str]:
    return ids


async def check_ids(state):
    """Compares the messages' IDs with those of the attempt that first got here."""
    ids = [each.id for each in state["messages"]]
    assert await note(ids) == ids
    await asyncio.sleep(3600)
    return ids


@pytest.mark.parametrize("state", [MessagesState, Custom])
@pytest.mark.parametrize("make", FORMS.values(), ids=FORMS)
def test_removal_and_redaction_survive_a_replay(durable: Durable, state, make):
    graph = chain(edit, state=state)

    @handle
    async def chat() -> list[str]:
        found = await graph.ainvoke({"messages": [*map(make, ("stale", "secret", "new"))]})
        await check_ids(found)
        return texts(found)

    assert {tuple(run.result) for run in durable.crashes(chat)} == {("***", "new")}


@pytest.mark.parametrize("mode", ["values", "messages", "v2", "v3"])
@pytest.mark.filterwarnings("ignore:.*(beta|experimental|v3)")
def test_messages_of_nodes_and_models_retain_their_ids(durable: Durable, mode):
    model = DurableModel(model=GenericFakeChatModel(messages=repeat("an answer")))

    def in_step(state):
        return {"messages": AIMessage("stale", id=None)}

    def subgraph_in_step(state):
        return chain(in_step).invoke({"messages": ["inner"]})

    async def in_handler(state):
        return {"messages": [AIMessage("secret"), await model.ainvoke("Hello")]}

    async def check(state):
        await check_ids(state)

    graph = chain(in_step, subgraph_in_step, in_handler, edit, check)

    @handle
    async def chat() -> None:
        if mode == "v3":
            events = await graph.astream_events({"messages": []}, version=mode)
        elif mode == "v2":
            events = graph.astream_events({"messages": []}, version=mode)
        else:
            events = graph.astream({"messages": []}, stream_mode=mode)
        async for _ in events:
            pass

    assert {run.result for run in durable.crashes(chat)} == {None}


@pytest.mark.parametrize("form", ["message", "without-id"])
def test_cached_message_does_not_shift_the_other_ids(durable: Durable, form):
    make = FORMS[form]
    find_rules = cache(lambda: make("rules"))

    @handle
    async def chat() -> list[str]:
        messages = [find_rules(), *map(make, ("stale", "secret", "again", "again"))]
        found = await chain(edit).ainvoke({"messages": messages})
        await check_ids(found)
        return texts(found)

    for run in durable.crashes(chat):
        assert run.result == ["rules", "***", "again", "again"]
        find_rules.cache_clear()


def test_agent_retains_the_ids_of_tool_results(durable: Durable):
    @handle
    async def chat() -> int:
        return len(await check_ids(await porter.ainvoke({"messages": [HumanMessage("Hello")]})))

    assert {run.result for run in durable.crashes(chat)} == {5}


def test_concurrent_graphs_have_distinct_and_stable_ids(durable: Durable):
    async def wait(state):
        await asyncio.sleep(int(state["messages"][0].text))
        return {"messages": ["stale", "secret"]}

    graph = chain(wait, edit)

    @handle
    async def chat() -> list[str]:
        states = await asyncio.gather(*(graph.ainvoke({"messages": [each]}) for each in "312"))
        return await check_ids({"messages": [m for each in states for m in each["messages"]]})

    assert {len(set(run.result)) for run in durable.crashes(chat)} == {6}


def test_rerun_retains_only_the_ids_of_the_steps_that_it_reuses(durable: Durable):
    @handle
    async def chat() -> list[str]:
        found = await chain(edit).ainvoke({"messages": ["stale", "secret"]})
        await asyncio.sleep(60)
        return await check_ids({"messages": add_messages(found["messages"], "later")})

    first = durable.run(chat)
    second = first.rerun(from_step="note")
    assert [each in first.result for each in second.result] == [True, False]
    assert not {*first.rerun().result} & {*first.result}


def test_next_run_does_not_reuse_ids(durable: Durable):
    @handle
    async def chat(earlier: list[str]) -> list[str]:
        found = await chain(edit).ainvoke({"messages": ["stale", "secret"]})
        ids = earlier + await check_ids(found)
        if len(ids) < 3:
            continue_as_new(ids)
        return ids

    assert len({*durable.run(chat, []).result}) == 3


def test_ui_messages_retain_their_ids(durable: Durable):
    class Page(TypedDict):
        ui: Annotated[list[Any], ui_message_reducer]

    async def show(state):
        push_ui_message("spinner", {})

    def hide(state):
        return {"ui": {"type": "remove-ui", "id": state["ui"][0]["id"]}}

    @handle
    async def chat() -> int:
        found = await chain(show, hide, state=Page).ainvoke({"ui": []})
        await asyncio.sleep(3600)
        return len(found["ui"])

    assert {run.result for run in durable.crashes(chat)} == {0}


def test_ids_are_random_outside_handlers():
    first, second = (chain(edit).invoke({"messages": ["stale", "secret"]}) for _ in range(2))
    assert first["messages"][0].id != second["messages"][0].id

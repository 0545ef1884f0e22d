"""Graphs that ask people with ``interrupt``. The fixture replays handlers each time they wait."""

import operator
from collections.abc import Callable
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, Interrupt, Send, interrupt
from tests.sdk import strict_runs

from perdure import Service, awakeable, step
from perdure.ai.langgraph import durable as durable_node
from perdure.embed.testing.errors import Stuck
from perdure.testing import Durable


class Draft(TypedDict):
    notes: Annotated[list[str], operator.add]


Node = Callable[..., Any]
THREAD: RunnableConfig = {"configurable": {"thread_id": "1"}}


def sequence(*nodes: Node) -> StateGraph[Any]:
    builder = StateGraph(Draft)
    builder.add_sequence([(node.__name__, node) for node in nodes])
    builder.add_edge(START, nodes[0].__name__)
    return builder


class People:
    """Gets the questions of a graph, and answers them one by one."""

    def __init__(self, engine: Durable) -> None:
        self.engine = engine
        self.questions = list[Any]()

    def answer(
        self, builder: StateGraph[Any], answers: dict[Any, str], given: dict[str, Any] | None = None
    ) -> Any:
        """Runs a graph in a handler, and returns its last state."""
        asked = list[tuple[Any, str]]()
        graph = builder.compile(checkpointer=InMemorySaver())

        @step
        def ask(question: Any, answer_id: str) -> None:
            asked.append((question, answer_id))

        service = Service("Review", elsewhere=True)

        async def wait_for(question: Interrupt) -> str:
            answer = awakeable(str)
            await ask(question.value, answer.id)
            return await answer

        @service.handler
        async def review() -> list[str]:
            state = await graph.ainvoke(given or {"notes": ["draft"]}, THREAD)
            while "__interrupt__" in state:
                resume = {each.id: await wait_for(each) for each in state["__interrupt__"]}
                state = await graph.ainvoke(Command(resume=resume), THREAD)
            return [str(getattr(each, "content", each)) for each in next(iter(state.values()))]

        run = self.engine.start(review)
        while not run.has_ended:
            self.engine.advance(days=1)
            while asked:
                question, answer_id = asked.pop(0)
                self.questions.append(question)
                print("ASKED", question, flush=True)
                assert len(self.questions) < 9
                self.engine.resolve(answer_id, answers[question])
        return run.result


@pytest.fixture
def people(durable: Durable) -> People:
    return People(durable)


@pytest.mark.parametrize("wrap", [lambda node: node, durable_node], ids=["plain", "durable"])
def test_plain_node_asks_several_questions(people: People, wrap: Callable[[Node], Node]) -> None:
    ran = list[str]()

    def review(draft: Draft) -> dict[str, Any]:
        ran.append("begins")
        title = interrupt("title?")
        text = interrupt("text?")
        ran.append("ends")
        return {"notes": [title, text]}

    found = people.answer(sequence(wrap(review)), {"title?": "Tea", "text?": "Hot"})
    assert found == ["draft", "Tea", "Hot"]
    assert people.questions == ["title?", "text?"]
    assert ran == ["begins"] * 3 + ["ends"]  # as in a graph without perdure


def test_parallel_nodes_ask_together(people: People) -> None:
    builder = StateGraph(Draft)
    for name in ("price", "text"):

        def review(draft: Draft, name: str = name) -> dict[str, Any]:
            return {"notes": [interrupt(f"{name}?")]}

        builder.add_node(name, review)
        builder.add_edge(START, name)
        builder.add_edge(name, END)
    found = people.answer(builder, {"price?": "9", "text?": "Hot"})
    assert found == ["draft", "9", "Hot"]


def approve(what: str) -> str:
    """Asks a person."""
    return f"{what} {interrupt(what)}"


@pytest.mark.parametrize("is_spread", [False, True])
def test_tools_ask_one_after_another(people: People, is_spread: bool) -> None:
    calls = [{"name": "approve", "args": {"what": what}, "id": what} for what in ("tea", "milk")]

    async def begin(state: MessagesState) -> dict[str, Any]:
        return {"messages": [AIMessage("", tool_calls=calls, id="0")]}

    def spread(state: MessagesState) -> Any:
        found = state["messages"][-1]
        if not is_spread or not isinstance(found, AIMessage):
            return "tools"
        return [Send("tools", [{**each, "type": "tool_call"}]) for each in found.tool_calls]

    builder = StateGraph(MessagesState)
    builder.add_node("begin", begin)
    builder.add_node("tools", ToolNode([approve]))
    builder.add_edge(START, "begin")
    builder.add_conditional_edges("begin", spread, ["tools"])
    answers = {"tea": "yes", "milk": "no"}
    found = people.answer(builder, answers, {"messages": []})
    assert found == ["", "tea yes", "milk no"]


def ask_first(draft: Draft) -> dict[str, Any]:
    return {"notes": [interrupt("first?")]}


def ask_second(draft: Draft) -> dict[str, Any]:
    return {"notes": [interrupt("second?")]}


def as_node() -> Any:
    return sequence(ask_first, ask_second).compile()


def called_by_a_node() -> Any:
    subgraph = sequence(ask_first, ask_second).compile()

    def call(draft: Draft) -> dict[str, Any]:
        return {"notes": subgraph.invoke({"notes": []})["notes"]}

    return call


def called_with_the_config() -> Any:
    subgraph = sequence(ask_first, ask_second).compile()

    def call(draft: Draft, config: RunnableConfig) -> dict[str, Any]:
        return {"notes": subgraph.invoke({"notes": []}, config)["notes"]}

    return call


@pytest.mark.parametrize("make", [as_node, called_by_a_node, called_with_the_config])
def test_subgraph_asks(people: People, make: Callable[[], Any]) -> None:
    builder = StateGraph(Draft)
    builder.add_node("inner", make())
    builder.add_edge(START, "inner")
    found = people.answer(builder, {"first?": "1", "second?": "2"})
    assert found[-2:] == ["1", "2"]
    assert people.questions == ["first?", "second?"]


def test_resuming_the_graph_of_another_invocation_pauses() -> None:
    builder = StateGraph(dict).add_node("ask", lambda _: {"answer": interrupt("Pay?")})
    graph = builder.set_entry_point("ask").compile(checkpointer=InMemorySaver())
    thread: Any = {"configurable": {"thread_id": "order-7"}}

    async def ask() -> None:
        await graph.ainvoke({}, thread)

    async def answer() -> None:
        await graph.ainvoke(Command(resume="yes"), thread)

    strict_runs.run(ask)
    with pytest.raises(Stuck, match=r"resumes a graph.*PY0004"):
        strict_runs.run(answer)

"""Supports LangGraph's ``interrupt`` in synchronous nodes and tools.

``interrupt`` pauses a graph until someone answers a question, which may take days. Synchronous
functions run as steps, which can't wait that long. The step therefore returns the question, and the
handler raises the interrupt. Once there is an answer, the function runs again, as usual in
LangGraph.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from itertools import count
from traceback import walk_tb
from types import TracebackType
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from langchain_core.runnables.config import var_child_runnable_config
from langchain_core.tools import ToolException
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.constants import CONFIG_KEY_CHECKPOINTER
from langgraph.errors import GraphInterrupt, ParentCommand
from langgraph.types import interrupt
from pydantic_core import InitErrorDetails, PydanticCustomError, ValidationError

from perdure.sdk.errors import StepFailed
from perdure.sdk.source_location import find_raising_line

# The config keys for a task's answers and writes. LangGraph has no public names for them.
_ANSWERS, _WRITE = "__pregel_scratchpad", "__pregel_send"
_RAISED = b"raised "
R = TypeVar("R")
_serializer = JsonPlusSerializer()


class Run(AbstractContextManager["Run"]):
    """A context manager for running a node or tool once, inside a step.

    The function's calls to ``interrupt`` return the given ``answers`` in order. The first interrupt
    without an answer is caught, and becomes the outcome of the step.
    """

    def __init__(self, answers: list[Any]) -> None:
        self.result: Any = None
        self._raised: dict[str, Any] | None = None
        self._has_answers = bool(answers)
        self._answers = iter(answers)

    def __enter__(self) -> "Run":
        config: Any = self._with_answers(var_child_runnable_config.get())
        self._token = var_child_runnable_config.set(config)
        return self

    def call(self, function: Callable[..., R], *args: Any, **kwargs: Any) -> R:
        """Calls ``function``, replacing any ``RunnableConfig`` argument with a patched copy.

        The function may pass its config on to tools and subgraphs. The copy lets their calls to
        ``interrupt`` receive this run's answers too.
        """
        given = {name: self._with_answers(value) for name, value in kwargs.items()}
        return function(*map(self._with_answers, args), **given)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> bool:
        var_child_runnable_config.reset(self._token)
        if isinstance(error, ParentCommand):
            self._raised = {"command": error.args[0]}
        elif isinstance(error, GraphInterrupt):
            question, *others = error.args[0]
            if others:
                raise StepFailed(
                    "a synchronous function called a subgraph that raised several interrupts "
                    "concurrently. Make the function `async`, and await `ainvoke`"
                ) from error
            schema = getattr(question, "response_schema", None)
            options = {"response_schema": schema} if schema is not None else {}
            self._raised = {"question": question.value, "options": options}
        elif isinstance(error, ToolException):  # meant for the model, so it isn't retried
            self._raised = {"problem": error.args}
        elif getattr(error, "_langgraph_invalid_resume", False):
            raise StepFailed(f"the resume value was rejected: {error}") from error
        elif isinstance(error, ValidationError) and _is_about_arguments(error):
            self._raised = {"invalid": error.json(), "title": error.title}
        return self._raised is not None

    def encode(self) -> bytes:
        """Returns the result or the exception, encoded for the journal."""
        return _dump(self.result) if self._raised is None else _RAISED + _dump(self._raised)

    def _with_answers(self, config: Any) -> Any:
        """Returns a copy of a graph config in which ``interrupt`` returns this run's answers.

        The copy also disables checkpointing. If ``config`` isn't the config of a graph task, it is
        returned unchanged.
        """
        task = _task_of(config)
        if task is None:
            return config
        own = replace(
            task,
            resume=[],
            get_null_resume=self._next_answer,
            interrupt_counter=count().__next__,
            subgraph_counter=count().__next__,
        )
        # Subgraphs start over on each run. They then run one node at a time, so that each node gets
        # its own answer.
        changes = {_ANSWERS: own, _WRITE: lambda _: None, CONFIG_KEY_CHECKPOINTER: None}
        order = {"max_concurrency": 1} if self._has_answers else {}
        return {**config, "configurable": config["configurable"] | changes, **order}

    def _next_answer(self, consume: bool = False) -> Any:
        return next(self._answers, None) if consume else None


async def run_asking(record: Callable[[list[Any]], Awaitable[bytes]]) -> Any:
    """Runs a node or tool as a step, relays its interrupts to LangGraph, and returns its result.

    ``record(answers)`` must execute the function in a new step and return ``Run.encode()``. If the
    function stopped at an ``interrupt``, the question is raised here, in the handler. Once the
    graph resumes, ``record`` is called again with the new answer appended.
    """
    config: Any = var_child_runnable_config.get()
    task = _task_of(config)
    if task is None:
        recorded = await record([])
        if recorded.startswith(_RAISED):
            _raise_again(_load(recorded.removeprefix(_RAISED)))
        return _load(recorded)
    turns = _turns.setdefault(task.get_null_resume, [])
    earlier, turn = [*turns], asyncio.Event()
    turns.append(turn)
    place = config["configurable"].get("checkpoint_ns"), len(earlier)
    questions = _questions.setdefault(asyncio.get_running_loop(), {}).setdefault(place, [])
    answers = list[Any]()
    try:
        while True:
            if len(answers) == len(questions):
                recorded = await record(answers)
                if not recorded.startswith(_RAISED):
                    return _load(recorded)
                raised = _load(recorded.removeprefix(_RAISED))
                _raise_again(raised)
                questions.append(raised)
            for other in earlier:
                await other.wait()
            question = questions[len(answers)]
            answers.append(interrupt(question["question"], **question["options"]))
    finally:
        turn.set()


# A task's functions share its answers, so they must ask in the order in which they started.
_turns: WeakKeyDictionary[Any, list[asyncio.Event]] = WeakKeyDictionary()
# The questions already asked, by attempt, task and function. When the graph resumes, they are
# raised again without rerunning the step.
_questions: WeakKeyDictionary[Any, dict[Any, list[dict[str, Any]]]] = WeakKeyDictionary()


def _raise_again(raised: dict[str, Any]) -> None:
    """Re-raises the exception that ``Run`` caught inside a step.

    Does nothing if ``raised`` describes an interrupt.
    """
    if "command" in raised:
        raise ParentCommand(raised["command"])
    if "problem" in raised:
        raise ToolException(*raised["problem"])
    if "invalid" in raised:
        details = [
            InitErrorDetails(
                type=PydanticCustomError(each["type"], each["msg"]),
                loc=tuple(each["loc"]),
                input=each["input"],
            )
            for each in json.loads(raised["invalid"])
        ]
        error = ValidationError.from_exception_data(raised["title"], details)
        raise error from StepFailed(f"ValidationError: {error}")  # terminal unless it is handled


def _is_about_arguments(error: ValidationError) -> bool:
    """Returns whether a tool's schema rejected its arguments, before any user code was called."""
    names = (frame.f_code.co_name for frame, _ in walk_tb(error.__traceback__))
    return "_parse_input" in names and not find_raising_line(error)


def _task_of(config: Any) -> Any:
    """Returns LangGraph's per-task state from ``config``, or None if it isn't a task config."""
    found = config.get("configurable") if isinstance(config, dict) else None
    return found.get(_ANSWERS) if isinstance(found, dict) else None


def _dump(result: Any) -> bytes:
    kind, content = _serializer.dumps_typed(result)
    return kind.encode() + b" " + content


def _load(recorded: bytes) -> Any:
    kind, _, content = recorded.partition(b" ")
    return _serializer.loads_typed((kind.decode(), content))

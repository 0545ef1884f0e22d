"""``python -m bench.crashes``: the CPU time of a test with ``durable.crashes``.

The handler stores an order with SQLAlchemy, and runs an agent of pydantic-ai with three requests
and two tools. Beside each round, the same program runs without perdure. A run of the test has
the handler until its crash, and then from the beginning: so it takes longer than that program.
"""

import argparse
import asyncio
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from statistics import median

import pytest
from pydantic_ai import Agent, ModelMessage, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import AgentInfo, FunctionModel
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from perdure import Service, step
from perdure.ai.pydantic_ai import Durable as DurableAgent
from perdure.testing import Durable

_TOOLS = ("price", "stock")
_RUNS_ALONE = 20


class Base(DeclarativeBase):
    """The tables."""


class Order(Base):
    """An order, with the agent's answer."""

    __tablename__ = "orders"
    item: Mapped[str] = mapped_column(primary_key=True)
    answer: Mapped[str]


async def reply(messages: list[ModelMessage], _: AgentInfo) -> ModelResponse:
    """Calls one tool after the other, then answers."""
    asked = len(messages) // 2
    part = ToolCallPart(_TOOLS[asked], {"item": "tea"}) if asked < len(_TOOLS) else TextPart("yes")
    return ModelResponse([part])


shop = Service("Shop")
sessions = sessionmaker()
agent = Agent(FunctionModel(reply), name="seller", capabilities=[DurableAgent()])


@agent.tool_plain
def price(item: str) -> int:
    return 330 * len(item)


@agent.tool_plain
def stock(item: str) -> int:
    return len(item)


@step
def store(item: str, answer: str) -> None:
    with sessions.begin() as session:
        session.merge(Order(item=item, answer=answer))


async def sell(item: str) -> str:
    await store(item, "")
    answer = (await agent.run(f"Do you have {item}?")).output
    await store(item, answer)
    return answer


buy = shop.handler(sell)


def measure_test() -> tuple[float, int]:
    """Returns the seconds of CPU time for a whole test, and the number of its runs."""
    began = time.process_time()
    with pytest.MonkeyPatch.context() as patch, closing(Durable(patch)) as durable:
        results = [run.result for run in durable.crashes(buy, "tea")]
    assert set(results) == {"yes"}
    return time.process_time() - began, len(results)


async def measure_alone() -> float:
    """Returns the seconds of CPU time for a run of the program without perdure."""
    began = time.process_time()
    for _ in range(_RUNS_ALONE):
        await sell("tea")
    return (time.process_time() - began) / _RUNS_ALONE


@contextmanager
def database() -> Iterator[None]:
    with tempfile.TemporaryDirectory(prefix="bench-crashes-") as folder:
        engine = create_engine(f"sqlite:///{folder}/shop.db")
        Base.metadata.create_all(engine)
        sessions.configure(bind=engine)
        yield
        engine.dispose()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.crashes", description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    rounds = parser.parse_args().rounds
    with database():
        _, runs = measure_test()  # loads the engine
        pairs = [(measure_test()[0], asyncio.run(measure_alone())) for _ in range(rounds)]
    test_s, alone_s = map(median, zip(*pairs, strict=True))
    print(f"CPU time, medians of {rounds} rounds")
    print(f"the test            {test_s * 1e3:7.1f} ms")
    print(f"each of its {runs} runs {test_s / runs * 1e3:7.1f} ms")
    print(f"the program alone   {alone_s * 1e3:7.1f} ms")
    print(f"test / program      {median(test / alone for test, alone in pairs):7.1f}")


if __name__ == "__main__":
    main()

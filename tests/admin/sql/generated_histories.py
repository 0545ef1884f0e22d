"""Hypothesis strategies for engine histories, and the invocations that they leave behind."""

from hypothesis import strategies as st
from tests.engine.engine_harness import EngineHarness
from tests.engine.random_histories import Attempt, Choice, Operate, Step, Submit, Wait

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Invocation

CHOICE: st.SearchStrategy[Choice] = st.tuples(
    st.integers(0, 20), st.integers(0, 9), st.integers(1, 9)
)
STEP: st.SearchStrategy[Step] = st.one_of(
    st.builds(Submit, CHOICE),
    st.builds(Attempt, st.lists(CHOICE, min_size=1, max_size=4).map(tuple)),
    st.builds(Operate, CHOICE),
    st.builds(Wait, st.integers(0, 2000)),
)
LIMIT = 10_000


def invocations(world: EngineHarness) -> dict[InvocationId, Invocation]:
    return {
        InvocationId(key): row
        for partition in world.partitions
        for key, row in partition.store.invocations.scan(b"", LIMIT)
    }


def status_of(row: Invocation) -> str:
    return type(row).__name__.lower()

"""Detecting a discarded result from the caller's bytecode."""

import sys

import pytest

from perdure.sdk.runtime.discards import is_discarded

STATEMENTS = {
    "work()": True,
    "work(1, key=2)": True,
    "work(*kept, **{})": True,
    "Work()()": True,
    "for _ in 'a': work()": True,
    "work() if Work else kept.clear()": True,
    "Work and work()": True,
    "(lambda: work())()": True,
    "map(str, kept); work()": True,
    "result = work()": False,
    "_ = work()": False,
    "(result := work())": False,
    "result = (lambda: work())()": False,
    "kept.append(work())": False,
    "kept.extend(work() for _ in 'a')": False,
    "kept.extend(map(work, 'a'))": False,
    "kept.extend(map(lambda item: work(item), 'a'))": False,
    "if work() is None: kept.clear()": False,
}


@pytest.mark.parametrize("statement", STATEMENTS)
def test_answer_stays_the_same_when_the_code_is_optimized(statement):
    answers = set()

    def work(*_, **__):
        answers.add(is_discarded(sys._getframe(1)))

    names = {"work": work, "Work": type("Work", (), {"__call__": work})}
    exec(f"def handler(kept):\n    {statement}\n    return kept", names)
    for _ in range(100):
        names["handler"]([])
    assert answers == {STATEMENTS[statement]}

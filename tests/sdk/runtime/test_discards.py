"""Detecting a discarded result from the caller's bytecode."""

import sys
from contextlib import nullcontext
from textwrap import indent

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


# The body of a wrapper, and whether it only passes the result on to its caller.
WRAPPERS = {
    "with block: return work()": True,
    "with block, block as name: return work() if block else None": True,
    "for _ in 'a':\n with block: return work()": True,
    "try: return work()\nfinally: kept.append(1)": True,
    "try: return work()\nfinally:\n if kept: raise OSError\n for x in 'a': kept += [x]": True,
    "try: 1 / 0\nexcept Exception as error: return work()": True,
    "with block: result = work()\nkept.clear()\nreturn result": True,
    "with block: result = work()\nkept.append(result)\nreturn result": False,
    "with block: result = work()\nkept.append(lambda: result)\nreturn result": False,
    "with block: result = work()": False,
    "with block: return kept.append(work())": False,
    "with block: return work().__class__": False,
    "with block: return work().__eq__(1)": False,
    "with block: return work() == 1": False,
    "with block: return work() or 1": False,
    "with block: return [work(), 1]": False,
    "with block: return (result := work())": False,
}


@pytest.mark.parametrize("body", WRAPPERS)
def test_result_is_followed_through_wrappers(body):
    answers = []
    names = {"work": lambda: answers.append(is_discarded(sys._getframe(1))), "block": nullcontext()}
    exec(f"def wrapper(kept):\n{indent(body, ' ')}", names)
    for _ in range(100):
        names["wrapper"]([])
        _stored = names["wrapper"]([])
    assert answers == [WRAPPERS[body], False] * 100

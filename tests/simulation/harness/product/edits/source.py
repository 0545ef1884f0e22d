"""Writes a handler as Python source.

The other families interpret their programs. Here, the SDK must see real functions and lines,
because it tells guards apart by their location. ``services.py`` supplies the global names.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tests.simulation.harness.product.edits import statements as t
from tests.simulation.harness.product.edits.editing import Code
from tests.simulation.harness.product.edits.stories import Setup

_BASES = {"object": "Object", "workflow": "Workflow"}
_READER = """\
    @handler(shared=True)
    async def read(self) -> list[str]:
        return self.notes"""


def write_source(code: Code, setup: Setup) -> str:
    """Returns a module that declares ``Shop``, whose handler ``run`` has this code."""
    has_state = setup.kind != "service"
    writer = _Writer(setup.is_sync, has_state)
    signature = f"({'self, ' * has_state}order: int) -> None"
    lines = ["@handler" if has_state else "@Shop.handler"]
    lines += writer.function(f"run{signature}", code.body)
    for name, body in code.previous:
        lines += ["@run.previous", *writer.function(name + signature, body)]
    if not has_state:
        return "\n".join(['Shop = Service("Shop", **OPTIONS)', *lines])
    members = _indent(["notes = state(factory=list[str])", *lines])
    return "\n".join([f"class Shop({_BASES[setup.kind]}, **OPTIONS):", *members, _READER])


class _Writer(NamedTuple):
    is_sync: bool
    has_state: bool
    indexes: str = ""  # of the enclosing loops, as the end of an f-string

    def function(self, signature: str, body: t.Body) -> list[str]:
        return [f"{'def' if self.is_sync else 'async def'} {signature}:", *self._suite(body)]

    def _suite(self, body: t.Body) -> list[str]:
        return _indent([line for each in body for line in self._statement(each)] or ["pass"])

    def _wait(self, awaitable: str) -> str:
        return f"wait({awaitable})" if self.is_sync else f"await {awaitable}"

    def _call(self, call: str) -> str:
        return call if self.is_sync else f"await {call}"

    def _statement(self, statement: t.Statement) -> Iterator[str]:
        match statement:
            case t.Leaf(token):
                yield from self._leaf(statement, f'f"{{order}}:{token}{self.indexes}"')
            case t.Helper(token, body):
                yield from self.function(f"helper_{token}()", body)
                yield self._call(f"helper_{token}()")
            case t.Loop():
                yield from self._loop(statement)
            case t.Gather(token, body):
                calls = [f"branch_{token}_{index}()" for index in range(len(body))]
                for call, branch in zip(calls, body, strict=True):
                    inlined = branch.body if isinstance(branch, t.Helper) else (branch,)
                    yield from self._replace(is_sync=False).function(call, inlined)
                yield self._wait(f"gather({', '.join(calls)})")
            case t.Marker(name, is_retired=True):
                yield f'changed("{name}", retired=True)'
            case t.Marker(name):
                yield f'{name} = changed("{name}")'
            case t.Guard(name, style, new, old):
                tests = {"inline": f'changed("{name}")', "helper": f'is_new("{name}")'}
                yield f"if {'' if new else 'not '}{tests.get(style, name)}:"
                yield from self._suite(new or old)
                if new and old:
                    yield from ("else:", *self._suite(old))

    def _loop(self, loop: t.Loop) -> Iterator[str]:
        index, function = f"i{loop.token}", f"round_{loop.token}"
        inner = self._replace(indexes=f"{self.indexes}.{{{index}}}")
        if loop.is_unrolled:
            yield from inner.function(f"{function}({index})", loop.body)
            yield from (self._call(f"{function}({each})") for each in range(t.LOOP_ROUNDS))
        else:
            yield from (f"for {index} in range({t.LOOP_ROUNDS}):", *inner._suite(loop.body))

    def _leaf(self, leaf: t.Leaf, place: str) -> Iterator[str]:
        match leaf:
            case t.Charge(via="send"):
                yield f"bill.send({place})"
            case t.Charge(via="call"):
                yield self._wait(f"bill({place})")
            case t.Charge(name=name, via=via):
                yield self._wait(f"{name}({place}{', is_busy=True' * (via == 'busy step')})")
            case t.Note() if self.has_state:
                yield f"self.notes.append({place})"
            case t.Ask(ticks=ticks):
                yield "answer = awakeable(int)"
                yield self._wait(f"ask({place}, answer.id, {ticks})")
                yield self._wait("answer")
            case t.Sleep(ticks=ticks):
                yield self._wait(f"sleep(ticks({ticks}))")
            case t.Receive(name=name, ticks=0):
                yield self._wait(f'signal("{name}", int)')
            case t.Receive(name=name, ticks=ticks):
                yield self._wait(f'signal_within("{name}", ticks({ticks}))')


def _indent(lines: Iterable[str]) -> list[str]:
    return [f"    {line}" for line in lines]

"""Shapes whose handlers wait while holding large state, which the SDK checks for changes."""

from collections.abc import Iterator, Sequence

from bench.shapes.node import PROGRAM, Node, Nodes
from bench.shapes.shape import Figures, Shape, Target

_ROUNDS = 3
_TURNS = 5
_AGAINST_LOCAL = "stored items against a local list"
_AGAINST_BARE = "durable chat against the bare framework"


def measure_items(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """A gather of one step for each item of a list, which is either local or stored"""
    with nodes.start(program=PROGRAM.with_name("state_app.py")) as node:
        for size in sizes:
            rounds = [_bill_both(node, f"{size}-{number}", size) for number in range(_ROUNDS)]
            local, stored = map(min, zip(*rounds, strict=True))
            yield {
                "worker CPU with a local list, ms": local,
                "worker CPU with stored items, ms": stored,
                _AGAINST_LOCAL: stored / local,
            }


def measure_turns(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Another turn of the manual's chat, with perdure and with pydantic-ai alone"""
    with nodes.start(program=PROGRAM.with_name("chat_app.py")) as node:
        for size in sizes:
            rounds = [_chat_both(node, size) for _ in range(_ROUNDS)]
            bare, durable = map(min, zip(*rounds, strict=True))
            yield {
                "CPU per bare turn, ms": bare,
                "worker CPU per durable turn, ms": durable,
                _AGAINST_BARE: durable / bare,
            }


def _bill_both(node: Node, key: str, count: int) -> tuple[float, float]:
    return (
        _worker_ms(node, f"/Billing/local-{key}/run", {"count": count, "is_stored": False}),
        _worker_ms(node, f"/Billing/stored-{key}/run", {"count": count, "is_stored": True}),
    )


def _chat_both(node: Node, turns: int) -> tuple[float, float]:
    bare_ms = node.call("/Other/bare", {"turns": turns, "count": _TURNS}) * 1e3
    node.call("/Chat/ada/fill", turns)
    durable_ms = sum(_worker_ms(node, "/Chat/ada/say") for _ in range(_TURNS))
    return bare_ms / _TURNS, durable_ms / _TURNS


def _worker_ms(node: Node, path: str, argument: object = None) -> float:
    before = node.usage().worker.cpu_s
    node.call(path, argument)
    return (node.usage().worker.cpu_s - before) * 1e3


SHAPES = {
    "items": Shape(measure_items, (400, 4_000), (Target(_AGAINST_LOCAL, 1.3),)),
    "turns": Shape(measure_turns, (20, 200), (Target(_AGAINST_BARE, 3),)),
}

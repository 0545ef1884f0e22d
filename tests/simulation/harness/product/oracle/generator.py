"""Generates deeply nested trees, with irregular times so that few of them have ties."""

import random
from itertools import count
from typing import get_args

from msgspec.structs import replace
from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.oracle.stories import Scenario, Story

FEATURES = {
    "saga": 0.75,
    "gather": 0.6,
    "group": 0.5,
    "fan-out": 0.4,
    "shield": 0.2,
    "wait": 0.4,
    "timeout": 0.5,
    "try": 0.5,
    "cleanup": 0.3,
    "loop": 0.2,
    "call": 0.55,
    "detached": 0.4,
    "deadline": 0.2,
    "signal": 0.25,
    "awakeable": 0.15,
    "continue": 0.15,
    "cancel": 0.5,
    "retries": 0.5,
    "slow stops": 0.25,
    "failing refunds": 0.25,
    "suspensions": 0.35,
    "sync": 0.25,
}
"""How likely a seed is to enable each feature."""

_STORIES = 3
_BLOCKS_MAX = 7  # in one story


def generate(seed: int) -> Scenario:
    """Returns the scenario of a seed."""
    return _Generator(random.Random(seed)).scenario()


class _Generator:
    def __init__(self, dice: random.Random) -> None:
        self._dice = dice
        self._has = {name: dice.random() < share for name, share in FEATURES.items()}
        self._token = count(1).__next__
        self._blocks_left = 0

    def scenario(self) -> Scenario:
        stories = tuple(self._story() for _ in range(_STORIES))
        if self._dice.random() < 0.2:
            stories = (*stories[:-1], self._recovery())
        return Scenario(stories, self._has["suspensions"], self._has["sync"])

    def _maybe(self, feature: str, probability: float = 0.5) -> bool:
        return self._has[feature] and self._dice.random() < probability

    def _seconds(self, longest: float = 8) -> float:
        return round(self._dice.uniform(0.3, longest), 1)

    def _story(self) -> Story:
        self._blocks_left = self._dice.randint(3, _BLOCKS_MAX)
        call = replace(self._call(), mode="await", delay=0)
        receivers = sum(isinstance(node, t.Receive) for node in t.walk(call.body))
        signals = sorted(self._seconds(20) for _ in range(receivers))
        is_cancelled = call.deadline is None and self._maybe("cancel")
        return Story(call, tuple(signals), self._seconds(16) if is_cancelled else None)

    def _recovery(self) -> Story:
        """Returns a story that carries on after a failed saga, and may be cancelled meanwhile."""
        dice, token = self._dice, self._token
        self._blocks_left = 1
        booking, failure = self._book(), t.Check(token(), self._failing_step())
        sibling = t.Call(token(), (t.Saga(token(), (self._book(), *self._body())),))
        last = dice.choice((failure, t.Gather(token(), (failure, sibling))))
        attempt = t.Try(token(), (t.Saga(token(), (booking, last)),), self._body())
        cancel_at = round(booking.step.seconds + failure.step.seconds + self._seconds(5), 1)
        return Story(t.Call(token(), (attempt,)), (), cancel_at if dice.random() < 0.7 else None)

    def _call(self) -> t.Call:
        dice, token, body = self._dice, self._token(), self._body()
        if self._maybe("continue"):
            body += (t.Continue(self._token()), *self._body())
        mode = dice.choice(("shield", "send", "attach")) if self._maybe("detached") else "await"
        return t.Call(
            token,
            body,
            dice.choice(("service", "service", "object", "workflow")),
            mode,
            is_undone_by_caller=dice.random() < 0.3,
            delay=self._seconds() if mode == "attach" and dice.random() < 0.3 else 0,
            deadline=self._seconds(14) if self._maybe("deadline") else None,
        )

    def _body(self) -> t.Nodes:
        return tuple(self._node() for _ in range(self._dice.randint(1, 2)))

    def _branches(self) -> t.Nodes:
        bodies = [self._body() for _ in range(self._dice.choice((2, 2, 3)))]
        return tuple(t.Sequence(self._token(), each) if each[1:] else each[0] for each in bodies)

    def _node(self) -> t.Node:
        dice, has, token, body = self._dice, self._has, self._token(), self._body
        is_flagged, seconds = dice.random() < 0.4, self._seconds()
        blocks = [
            (2.5 * has["saga"], lambda: t.Saga(token, (self._book(), *body()), is_flagged)),
            (1.5 * has["call"], self._call),
            (1.5 * has["gather"], lambda: t.Gather(token, self._branches(), is_flagged)),
            (has["group"], lambda: t.Group(token, self._branches())),
            (2 * has["fan-out"], self._fan_out),
            (has["shield"], lambda: t.Shield(token, (self._book(), self._book()))),
            (has["wait"], lambda: t.Wait(token, self._branches(), is_flagged)),
            (has["timeout"], lambda: t.Timeout(token, body(), self._seconds(14))),
            (has["try"], lambda: t.Try(token, body(), body())),
            (has["cleanup"], lambda: t.OnCancel(token, body(), body())),
            (has["loop"] / 2, lambda: t.Loop(token, body())),
            (0.1, self._book),
        ]
        leaves = [
            (3, self._book),
            (1.5, lambda: t.Sleep(token, seconds)),
            (1.5, lambda: t.Check(token, self._failing_step())),
            (has["awakeable"], lambda: t.Ask(token, seconds, is_flagged)),
            (0.3, lambda: t.Raise(token)),
            (2 * has["signal"], lambda: t.Timeout(token, (t.Receive(self._token()),), seconds)),
        ]
        is_block = self._blocks_left > 0 and dice.random() < 0.65
        self._blocks_left -= is_block
        weights, functions = zip(*(blocks if is_block else leaves), strict=True)
        return dice.choices(functions, weights)[0]()

    def _fan_out(self) -> t.FanOut:
        dice, work = self._dice, list[t.Check | t.Call]()
        for _ in range(dice.choice((2, 2, 3))):
            if self._maybe("call"):
                work.append(replace(self._call(), mode="await", delay=0))
            else:
                step = self._failing_step() if dice.random() < 0.3 else self._step()
                work.append(t.Check(self._token(), step))
        return t.FanOut(self._token(), tuple(work), dice.choice(get_args(t.FanIn)), self._seconds())

    def _book(self) -> t.Book:
        refund = self._failing_step() if self._maybe("failing refunds", 0.4) else self._step()
        return t.Book(self._token(), self._step(), refund, self._maybe("call", 0.3))

    def _failing_step(self) -> t.Step:
        return replace(self._step(), failure="down" if self._maybe("retries", 0.3) else "declined")

    def _step(self) -> t.Step:
        dice = self._dice
        return t.Step(
            self._seconds(t.STEP_TIMEOUT_S - 0.3) if dice.random() < 0.8 else 0,
            dice.choice(("flaky", "lost", "hangs")) if self._maybe("retries", 0.3) else None,
            self._seconds(4) if self._maybe("slow stops") else 0,
            dice.choice((0.25, 0.25, 1.7, 6.3)),
        )

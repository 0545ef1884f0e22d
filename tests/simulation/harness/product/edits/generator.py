"""Draws a handler, its orders and its releases from a seed."""

import random
from itertools import count
from typing import get_args

from msgspec.structs import replace
from tests.simulation.harness.product.edits import statements as t
from tests.simulation.harness.product.edits import stories as s
from tests.simulation.harness.product.edits.editing import apply_edits, editable_blocks
from tests.simulation.harness.product.edits.services import STEP_NAMES

_SIGNALS = ("paid", "packed", "approved")
_DEPTH_MAX = 2


def generate(seed: int) -> s.Scenario:
    scenario = _Generator(random.Random(seed)).scenario()
    if not scenario.setup.suspends_late:  # every wait is stored before the developer acts
        return scenario
    dice = random.Random(f"interruptions {seed}")
    return replace(scenario, actions=tuple(_interrupt(each, dice) for each in scenario.actions))


def _interrupt(action: s.Action, dice: random.Random) -> s.Action:
    if not isinstance(action, s.Release) or action.caution == "racing":
        return action
    # Unlike a previous definition, a guard can't tell where a crashed invocation was waiting.
    can_crash = action.guard is None
    return replace(action, interruption=dice.choice((None, "pause", *["crash"] * 2 * can_crash)))


class _Generator:
    """Each seed enables only some features, so that those meet each other often."""

    def __init__(self, dice: random.Random) -> None:
        self._dice, self._tokens = dice, count(1)
        self._setup = s.Setup(dice.choice(get_args(s.Kind)), self._chance(0.2), self._chance(0.2))
        self._steps, self._signals = self._some(*STEP_NAMES), self._some(*_SIGNALS)
        self._effects = self._some("step", "step", "step", "step", "busy step", "call", "send")
        if self._setup.kind != "service" and self._chance(0.5):
            self._effects.append("note")
        self._waits = self._some("sleep", "sleep", "signal", "signal", "timed signal", "ask")
        self._blocks = self._some(t.Loop, t.Loop, t.Helper, t.Gather, None)
        self._guards = self._some("inline", "inline", "helper", "variable", None, None, None)
        self._edits = self._some(s.Insert, s.Insert, s.Remove, s.Move, s.Move, s.Rename)
        self._body: t.Body = ()

    def scenario(self) -> s.Scenario:
        dice = self._dice
        first = self._body = self._handler()
        actions = (self._release(), *(self._action() for _ in range(dice.randint(1, 4))))
        last = sum(action.after for action in actions)
        later = (self._story(dice.randint(0, last), last) for _ in range(dice.randint(1, 2)))
        return s.Scenario(first, (self._story(0, last), *later), actions, self._setup)

    def _handler(self) -> t.Body:
        block = self._dice.choice(self._blocks)
        if block and self._chance(0.4):  # so that most edits fall into one block
            return (self._block(block, 0), self._leaf())
        return (*self._statements(self._dice.randint(0, 3), 0), self._wait(), self._leaf())

    def _chance(self, probability: float) -> bool:
        return self._dice.random() < probability

    def _some(self, *choices: object) -> list:
        return self._dice.sample(choices, self._dice.randint(1, len(choices)))

    def _story(self, at: int, last: int) -> s.Story:
        signals = self._dice.choices([None, *self._signals], k=last - at)
        return s.Story(at, tuple(signals), self._setup.kind == "object" and self._chance(0.4))

    def _statements(self, length: int, depth: int) -> t.Body:
        return tuple(self._statement(depth) for _ in range(length))

    def _statement(self, depth: int) -> t.Statement:
        block = self._dice.choice(self._blocks)
        if block is None or depth == _DEPTH_MAX or self._chance(0.9 if depth else 0.7):
            return self._leaf()
        return self._block(block, depth)

    def _block(self, block: type[t.Block], depth: int) -> t.Block:
        token = next(self._tokens)
        if block is t.Gather:
            return t.Gather(token, (self._block(t.Helper, depth), self._helper(depth)))
        body = [self._wait(), *self._statements(self._dice.randint(1, 2), depth + 1)]
        self._dice.shuffle(body)
        if block is t.Loop:
            return t.Loop(token, tuple(body), is_unrolled=self._chance(0.25))
        return t.Helper(token, tuple(body))

    def _helper(self, depth: int) -> t.Helper:
        return t.Helper(next(self._tokens), self._statements(self._dice.randint(1, 3), depth + 1))

    def _leaf(self) -> t.Leaf:
        if self._chance(0.35):
            return self._wait()
        token, via = next(self._tokens), self._dice.choice(self._effects)
        if via == "note":
            return t.Note(token)
        return t.Charge(token, self._dice.choice(self._steps), via)

    def _wait(self) -> t.Leaf:
        token, ticks = next(self._tokens), self._dice.choice((1, 1, 2, 3))
        name = self._dice.choice(self._signals)
        return {
            "sleep": t.Sleep(token, ticks),
            "signal": t.Receive(token, name),
            "timed signal": t.Receive(token, name, ticks),
            "ask": t.Ask(token, ticks),
        }[self._dice.choice(self._waits)]

    def _action(self) -> s.Action:
        dice = self._dice
        if self._chance(0.4):
            return self._release()
        return dice.choices(
            (
                s.CleanUp(after=self._pause()),
                s.RollBack(dice.choice((1, 1, 2)), self._caution(), after=self._pause()),
                s.Crash(dice.randrange(40), after=1),
            ),
            weights=(3, 2, 1),
        )[0]

    def _pause(self) -> int:
        return self._dice.choice((0, 1, 1, 1, 2))

    def _caution(self) -> s.Caution:
        return self._dice.choices(get_args(s.Caution), weights=(2, 3, 1))[0]

    def _release(self) -> s.Release:
        edits = []
        for _ in range(self._dice.choice((1, 1, 2, 3))):
            edits.append(edit := self._edit())
            self._body = apply_edits(self._body, (edit,))
        return s.Release(
            tuple(edits),
            self._dice.choice(self._guards),
            self._caution(),
            shares_guard=self._chance(0.3),
            renames_program=self._chance(0.15),
            after=self._pause(),
        )

    def _edit(self) -> s.Edit:
        dice, blocks = self._dice, editable_blocks(self._body)
        kind, index = dice.choice(self._edits), dice.randrange(12)
        subject = t.Charge | t.Receive if kind is s.Rename else t.Leaf
        leaves = [each for each in t.walk_new_path(self._body) if isinstance(each[0], subject)]
        if kind is s.Insert or not leaves:
            return s.Insert(self._leaf(), index, dice.choice([*blocks]))
        leaf, loops = dice.choice(leaves)
        if kind is s.Rename:
            names = _SIGNALS if isinstance(leaf, t.Receive) else STEP_NAMES
            return s.Rename(leaf.token, dice.choice([name for name in names if name != leaf.name]))
        if kind is s.Move:
            targets = [token for token, around in blocks.items() if around == loops]
            return s.Move(leaf.token, index, dice.choice(targets))
        return s.Remove(leaf.token)

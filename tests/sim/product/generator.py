"""Generates a scenario from a seed.

Each seed enables only a handful of features (*swarm testing*). If all were enabled at once, any
given three would rarely meet in one invocation.

To add a feature, name it in ``FEATURES`` and add a row to the table of the thing that it enables.
"""

import random
from collections.abc import Callable, Iterator
from itertools import count
from typing import NamedTuple, TypeVar

from tests.sim.product import scenario as s

T = TypeVar("T")

SINGLE_VERBS = ("cancel", "kill", "pause", "resume", "purge", "purge-journal", "start")
BULK_VERBS = ("cancel", "kill", "pause", "resume", "purge", "retry")

FEATURES: dict[str, tuple[str, ...]] = {
    # Each feature, and the features without which it would have little effect.
    "call": (),
    "send": (),
    "gate": (),
    "saga": (),
    "timeout": (),
    "continue": (),
    "catch": ("deadline",),
    "background": (),
    "awakeable": (),
    "signal": (),
    "stream": (),
    "object": ("state",),
    "workflow": (),
    "state": ("workflow",),
    "promise": ("workflow",),
    "pooled": (),
    "metered": (),
    "batch": ("send",),
    "debounced": (),
    "join": (),
    "replace": (),
    "deadline": (),
    "delay": ("send",),
    "idempotency": ("purge",),
    "scope": (),
    "shared": ("send", "erase"),
    "burst": (),
    "cancel": (),
    "kill": (),
    "pause": ("cancel",),
    "purge": (),
    "bulk": ("cancel",),
    "rerun": ("gate",),
    "erase": (),
    "deploy": (),
    "backfill": (),
    "codec": (),
    "hook": ("gate",),
    "brief journals": ("object",),
    "expiry": (),
    "faults": (),
}

_STORIES = 5
_DEPTH_MAX = 2
_SECONDS = (0, 1, 3, 8)
_STEP_NAMES = {s.Work: "work", s.Gate: "gate"}


class _Position(NamedTuple):
    """Where in a program an operation goes."""

    target: s.Target
    depth: int
    is_top_level: bool = True  # directly in the handler, rather than in a saga or timeout


def generate(seed: int) -> s.Scenario:
    """Returns the scenario of a seed."""
    return _Generator(random.Random(seed)).scenario()


class _Generator:
    def __init__(self, dice: random.Random) -> None:
        self._dice = dice
        chosen = dice.sample([*FEATURES], dice.randint(5, 13))
        self._features = {*chosen, *(implied for name in chosen for implied in FEATURES[name])}
        self._token = count(1).__next__

    def scenario(self) -> s.Scenario:
        setup = s.Setup(
            has_codec=self._has("codec"),
            has_hook=self._has("hook"),
            has_lazy_state=self._maybe("state", 0.3),
            has_pooled_workflows=self._has("pooled"),
            has_brief_journals=self._has("brief journals"),
            awaits_expiry=self._has("expiry"),
        )
        stories = tuple(self._story() for _ in range(_STORIES))
        return s.Scenario(stories, self._system_actions(), setup)

    # --- Choices ----------------------------------------------------------------------------------

    def _has(self, feature: str) -> bool:
        return feature in self._features

    def _maybe(self, feature: str, probability: float = 0.5) -> bool:
        return self._has(feature) and self._dice.random() < probability

    def _pick(self, *rows: tuple[float, Callable[[], T]]) -> T:
        """Calls the function of one row, chosen by weight. A disabled row has the weight 0."""
        weights, functions = zip(*rows, strict=True)
        return self._dice.choices(functions, weights)[0]()

    # --- Programs ---------------------------------------------------------------------------------

    def _call(self, depth: int, *, is_awaited: bool = False) -> s.Call:
        dice, maybe, token = self._dice, self._maybe, self._token()
        targets = ("pooled", "metered", "batch", "debounced", "object", "workflow", "workflow")
        target = dice.choice(["plain", *filter(self._has, targets), *["tuned"] * self._has("deploy")])
        is_gathered, is_from_client = target in s.GATHERED, depth == 0
        has_own_key = is_gathered or target == "workflow"
        is_sent = not is_awaited and not is_gathered
        is_service = target not in s.KEYED
        is_shared = not is_from_client and not is_awaited and is_service and maybe("shared")
        modes = [mode for mode in ("join", "replace") if not has_own_key and maybe(mode)]
        is_leaf = is_gathered or is_shared
        return s.Call(
            token,
            target,
            self._leaf() if is_leaf else self._body(_Position(target, depth), 5 - depth),
            is_awaited=is_awaited,
            unique=dice.choice(modes) if modes else None,
            deadline=dice.randint(1, 8) if maybe("deadline") else None,
            delay=dice.choice((2, 6, 15)) if is_sent and maybe("delay", 0.4) else 0,
            is_idempotent=is_from_client and not has_own_key and maybe("idempotency", 0.7),
            is_scoped=is_service and not is_gathered and maybe("scope"),
            is_shared=is_shared,
            is_elsewhere=is_from_client and target == "plain" and maybe("codec"),
        )

    def _leaf(self) -> s.Operations:
        if self._maybe("gate"):
            return (s.Gate(self._token()),)
        return (s.Work(self._token(), self._dice.choice(_SECONDS)),)

    def _body(self, position: _Position, length_max: int) -> s.Operations:
        return tuple(self._operation(position) for _ in range(self._dice.randint(1, length_max)))

    def _operation(self, position: _Position) -> s.Operation:
        dice, has, token = self._dice, self._has, self._token
        target, depth, is_top_level = position
        nesting = 1.5 if depth < _DEPTH_MAX else 0
        block = _Position(target, depth + 1, is_top_level=False)
        return self._pick(
            (1.5, self._work),
            (0.5, lambda: s.Sleep(dice.choice(_SECONDS))),
            (has("catch"), lambda: s.Sleep(8, catches_cancellation=True)),
            (has("gate"), lambda: s.Gate(token())),
            (has("awakeable"), lambda: s.Ask(token())),
            (has("signal") / 2, lambda: s.Receive(token())),
            (has("stream"), lambda: s.Publish(token())),
            (2 * (has("state") and target in s.KEYED), lambda: s.Store(token())),
            (2 * (has("promise") and target == "workflow"), lambda: s.Approval(token())),
            (1.5 * (has("continue") and is_top_level), s.Continue),
            (has("call") * nesting, lambda: self._call(depth + 1, is_awaited=True)),
            (has("send") * nesting, lambda: self._call(depth + 1)),
            (has("saga") * nesting, lambda: s.Compensated(token(), self._body(block, 2))),
            (has("timeout") * nesting, lambda: s.Timeout(dice.randint(1, 6), self._body(block, 2))),
        )

    def _work(self) -> s.Work:
        return s.Work(
            self._token(),
            self._dice.choice(_SECONDS),
            stop_seconds=self._dice.choice((0, 0, 4)),
            is_flaky=self._dice.random() < 0.3,
            in_background=self._maybe("background"),
        )

    # --- Actions ----------------------------------------------------------------------------------

    def _story(self) -> s.Story:
        call = self._call(depth=0)
        actions = [self._start(round(self._dice.uniform(0, 3), 2))]
        actions += (self._action(call) for _ in range(self._dice.randint(0, 4)))
        if self._maybe("erase", 0.4):  # the manual says to stop a tenant's traffic first
            by_key = call.target in s.KEYED and self._dice.random() < 0.5
            actions.append(s.Erase(by_key, after=self._pause()))
        return s.Story(call, tuple(actions))

    def _pause(self) -> float:
        """Returns the time between two actions, which is often too short for anything to settle."""
        return round(self._dice.uniform(0, self._dice.choice((0.2, 2, 6))), 2)

    def _start(self, after: float) -> s.Action:
        return s.Start(3 if self._maybe("burst") else 1, after=after)

    def _action(self, root: s.Call) -> s.Action:
        dice, has, after = self._dice, self._has, self._pause()
        calls = [call for call in _calls_in((root,)) if call.target not in s.GATHERED]
        call = dice.choice(calls) if calls and dice.random() < 0.3 else root

        def manage(*verbs: str) -> Callable[[], s.Action]:
            verb = dice.choice(verbs)
            in_bulk = verb in BULK_VERBS and (call.target in s.GATHERED or self._maybe("bulk"))
            if in_bulk or verb not in SINGLE_VERBS:
                return lambda: s.Bulk(verb, after=after)
            return lambda: s.Manage(verb, call.token, after=after)

        is_single = call.target not in s.GATHERED
        return self._pick(
            (1, lambda: self._start(after)),
            (has("cancel"), manage("cancel")),
            (has("kill"), manage("kill")),
            (has("pause") * is_single, manage("pause", "pause", "resume")),
            (has("purge") * is_single, manage("purge", "purge", "purge", "purge-journal")),
            (has("delay") * is_single / 4, manage("start")),
            (has("bulk") * has("gate") / 2, manage("retry")),
            (has("rerun") * is_single * 2, lambda: self._rerun(call, after)),
            (has("signal") or has("awakeable"), lambda: s.Answer(self._maybe("bulk"), after=after)),
            (
                has("promise") and call.target == "workflow",
                lambda: s.Approve(call.token, after=after),
            ),
        )

    def _rerun(self, call: s.Call, after: float) -> s.Action:
        names = [_STEP_NAMES[type(each)] for each in call.body if type(each) in _STEP_NAMES]
        steps = [f"{name}#{occurrence}" for name in names for occurrence in ("1", "last")]
        from_step = self._dice.choice([None, *steps])
        return s.Rerun(call.token, from_step, after_fix=self._dice.random() < 0.7, after=after)

    def _system_actions(self) -> tuple[s.Action, ...]:
        dice, actions = self._dice, list[s.Action]()
        for _ in range(dice.randint(1, 2) * self._has("deploy")):
            actions.append(s.Deploy(dice.randint(1, 2), dice.random() < 0.4, after=self._pause()))
        for _ in range(dice.randint(1, 3) * self._has("faults")):
            actions.append(s.Disrupt(after=self._pause()))
        if self._has("backfill"):
            actions.append(s.Backfill(dice.randint(1, 5), after=self._pause()))
        dice.shuffle(actions)
        return tuple(actions)


def _calls_in(operations: s.Operations) -> Iterator[s.Call]:
    for operation in operations:
        if isinstance(operation, s.Call):
            yield operation
        yield from _calls_in(getattr(operation, "body", ()))

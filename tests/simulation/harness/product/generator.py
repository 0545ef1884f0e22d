"""Generates a scenario from a seed.

Each seed enables only a handful of features (*swarm testing*). If all were enabled at once, any
given three would rarely meet in one invocation.

To add a feature, name it in ``FEATURES`` and add a row to the table of the thing that it enables.
"""

import random
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any, NamedTuple, TypeVar, get_args

from msgspec.structs import replace
from tests.simulation.harness.product import scenario as s

T = TypeVar("T")

SINGLE_VERBS = ("cancel", "kill", "pause", "resume", "purge", "purge-journal", "start")
BULK_VERBS = ("cancel", "kill", "pause", "resume", "purge", "retry")


class Feature(NamedTuple):
    """How likely a seed is to enable a feature, and the features that it needs to matter."""

    probability: float = 0.15
    needs: tuple[str, ...] = ()


FEATURES = {
    # Operations
    "call": Feature(0.2),
    "send": Feature(),
    "gate": Feature(0.25),
    "exhaust": Feature(),
    "race": Feature(),
    "break": Feature(0.12),
    "post": Feature(0.12, needs=("gate",)),
    "lost post": Feature(0.06, needs=("post", "faults")),
    "loop": Feature(0.1, needs=("deploy",)),
    "saga": Feature(0.25),
    "timeout": Feature(),
    "continue": Feature(0.4),
    "catch": Feature(needs=("deadline",)),
    "background": Feature(0.12, needs=("continue",)),
    "awakeable": Feature(0.2),
    "signal": Feature(0.1),
    "stream": Feature(0.2),
    "state": Feature(needs=("workflow",)),
    "promise": Feature(needs=("workflow",)),
    # Handlers
    "object": Feature(0.1),
    "workflow": Feature(),
    "reusable": Feature(0.08, needs=("workflow",)),
    "pooled": Feature(0.3),
    "metered": Feature(0.1),
    "batch": Feature(0.2, needs=("send",)),
    "debounced": Feature(0.1),
    # Calls
    "join": Feature(0.3),
    "replace": Feature(needs=("call", "saga")),
    "deadline": Feature(),
    "delay": Feature(0.1, needs=("send",)),
    "idempotency": Feature(needs=("purge",)),
    "scope": Feature(0.1),
    "host": Feature(),
    "shared": Feature(0.08, needs=("send", "erase")),
    "burst": Feature(0.3),
    # Actions
    "cancel": Feature(0.25),
    "kill": Feature(0.4),
    "pause": Feature(needs=("cancel",)),
    "purge": Feature(0.1),
    "bulk": Feature(needs=("cancel",)),
    "rerun": Feature(0.4),
    "interrupt": Feature(0.2, needs=("rerun",)),
    "erase": Feature(),
    "deploy": Feature(0.2),
    "backfill": Feature(0.2),
    "faults": Feature(),
    # Setup
    "codec": Feature(),
    "hook": Feature(0.05, needs=("gate",)),
    "brief journals": Feature(0.07, needs=("object", "delay", "send")),
    "expiry": Feature(),
}

_STORIES = 3
_SYNC_SHARE = 0.1
_DEPTH_MAX = 2
_OPERATIONS_MAX = 6  # in one story, after which nothing is nested any more
_SECONDS = (0, 1, 3, 8)
_STEP_NAMES = {s.Work: "work", s.Gate: "gate", s.Ask: "ask", s.Post: "post"}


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
        self._features = set[str]()
        for name, feature in FEATURES.items():
            if dice.random() < feature.probability:
                self._features.update((name, *feature.needs))
        self._targets: list[s.Target] = ["plain", *filter(self._has, get_args(s.Target))]
        self._targets += ["tuned"] * self._has("deploy")
        self._targets += [dice.choice(self._targets)] * 4  # so that calls compete for one handler
        self._operations_left = 0
        self._token = count(1).__next__

    def scenario(self) -> s.Scenario:
        setup = s.Setup(
            has_codec=self._has("codec"),
            has_hook=self._has("hook"),
            has_lazy_state=self._maybe("state", 0.3),
            has_pooled_workflows=self._has("pooled"),
            has_pooled_objects=self._has("pooled"),
            has_reusable_workflows=self._has("reusable"),
            has_brief_journals=self._has("brief journals"),
            late_host_leaves_at=self._dice.choice((0, 2, 5)) if self._has("host") else 0,
            awaits_expiry=self._has("expiry"),
        )
        stories = (*(self._story() for _ in range(_STORIES)), self._rare_story())
        actions, is_sync = self._system_actions(), self._dice.random() < _SYNC_SHARE
        stories = (*stories[:-2], self._vary(stories[-2]), stories[-1])
        setup = replace(setup, has_sync_handlers=is_sync)
        pauses = self._service_pauses()
        if self._maybe("metered"):
            stories = (*stories[:-1], self._metered_backlog())
            actions = (*self._outages(), *actions)
        return s.Scenario(stories, actions, setup, pauses)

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
        target = dice.choice(self._targets)
        if target in s.GATHERED and depth == 0 and dice.random() < 0.7:
            target = "plain"  # a gathered call has no children, so its story would be short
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
            self._leaf() if is_leaf else self._handler_body(_Position(target, depth)),
            is_awaited=is_awaited,
            unique=dice.choice(modes) if modes else None,
            deadline=dice.randint(1, 8) if maybe("deadline") else None,
            delay=dice.choice((2, 6, 15)) if is_sent and maybe("delay", 0.4) else 0,
            is_idempotent=is_from_client and not has_own_key and maybe("idempotency", 0.7),
            is_scoped=is_service and not is_gathered and maybe("scope"),
            is_shared=is_shared,
            is_elsewhere=is_from_client and target == "plain" and maybe("codec"),
            host=dice.choice(get_args(s.Host)) if maybe("host", 0.6) else None,
        )

    def _leaf(self) -> s.Operations:
        if self._maybe("gate"):
            return (s.Gate(self._token()),)
        return (s.Work(self._token(), self._dice.choice(_SECONDS)),)

    def _handler_body(self, position: _Position) -> s.Operations:
        if position.depth:
            return self._body(position, 2)
        if self._maybe("continue"):
            body = (*self._body(position, 2), s.Continue(), *self._body(position, 2))
        else:
            body = self._body(position, 4)
        if self._maybe("loop"):  # first, because a mismatch keeps a saga from compensating
            body = (s.Loop(self._token(), self._dice.choice((3, 8))), *body)
        lingers = self._dice.random() < 0.4  # so that more actions find it unfinished
        return (*body, s.Sleep(8)) if lingers else body

    def _body(self, position: _Position, length_max: int) -> s.Operations:
        return tuple(self._operation(position) for _ in range(self._dice.randint(1, length_max)))

    def _operation(self, position: _Position) -> s.Operation:
        dice, has, token = self._dice, self._has, self._token
        target, depth, is_top_level = position
        self._operations_left -= 1
        nesting = 1.5 if depth < _DEPTH_MAX and self._operations_left > 0 else 0
        block = _Position(target, depth + 1, is_top_level=False)
        return self._pick(
            (1.3, self._work),
            (0.3, lambda: s.Sleep(dice.choice(_SECONDS))),
            (has("catch"), lambda: s.Sleep(8, catches_cancellation=True)),
            (has("gate"), lambda: s.Gate(token())),
            (1.5 * has("exhaust"), self._exhaust),
            (1.5 * has("race"), self._race),
            (1.5 * has("break"), self._break),
            (2 * has("post"), self._post),
            (has("awakeable"), lambda: s.Ask(token())),
            (has("signal") / 2, lambda: s.Receive(token())),
            (has("stream"), lambda: s.Publish(token())),
            (2 * (has("state") and target in s.KEYED), lambda: s.Store(token())),
            (2 * (has("promise") and target == "workflow"), lambda: s.Approval(token())),
            (0.7 * (has("continue") and is_top_level), s.Continue),
            (has("call") * nesting, lambda: self._call(depth + 1, is_awaited=True)),
            (has("send") * nesting, lambda: self._call(depth + 1)),
            (has("saga") * nesting, lambda: self._saga(block)),
            (has("timeout") * nesting, lambda: s.Timeout(dice.randint(1, 6), self._body(block, 2))),
        )

    def _saga(self, block: _Position) -> s.Compensated:
        return s.Compensated(self._token(), self._body(block, 2), self._dice.random() < 0.5)

    def _exhaust(self) -> s.Exhaust:
        dice = self._dice
        return s.Exhaust(
            self._token(), dice.randint(1, 4), dice.choice((0.2, 2)), dice.randint(1, 2)
        )

    def _race(self) -> s.Race:
        dice = self._dice
        rival = dice.choice(get_args(s.Rival))
        return s.Race(self._token(), rival, dice.choice(_SECONDS), dice.random() < 0.4)

    def _break(self) -> s.Break:
        dice = self._dice
        return s.Break(
            self._token(), dice.choice(_SECONDS), dice.randint(1, 2), dice.random() < 0.4
        )

    def _post(self) -> s.Post:
        failure = self._dice.choice((None, None, *get_args(s.PostFailure)))
        return s.Post(self._token(), self._dice.choice(_SECONDS), failure)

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
        self._operations_left = _OPERATIONS_MAX
        call = self._call(depth=0)
        actions = [self._start(round(self._dice.uniform(0, 3), 2))]
        for _ in range(self._dice.randint(0, 3)):
            actions += self._episode(call)
        if self._maybe("erase"):  # last, because the manual says to stop a tenant's traffic first
            by_key = call.target in s.KEYED and self._dice.random() < 0.5
            actions.append(s.Erase(by_key, after=self._pause()))
        return s.Story(call, tuple(actions))

    def _rare_story(self) -> s.Story:
        """Returns a story with a precondition that independent choices would rarely meet."""
        token, work, root = self._token, self._work, self._token()

        def tell(body: s.Operations, *actions: s.Action, **options: Any) -> s.Story:
            return s.Story(s.Call(root, body=body, **options), (s.Start(), *actions))

        def child(target: s.Target) -> s.Call:
            return s.Call(token(), target, (work(), work()), is_awaited=True)

        again, cancel = s.Start(after=1 + self._pause()), s.Manage("cancel", root, after=2)
        rerun = s.Rerun(root, "gate", after_fix=True, after=10)
        stores = s.Store(token()), s.Continue(), s.Store(token())
        stories = (
            tell((work(),), again, is_idempotent=True, delay=2),
            tell((child("plain"),), again, again, unique="replace"),
            tell((s.Work(token()), work(), s.Gate(token())), rerun),
            tell((*stores, child("workflow"), s.Gate(token())), target="workflow"),
            tell((s.Race(token(), self._dice.choice(get_args(s.Rival)), awaits_retry=True),)),
            tell((work(), work(), work()), cancel),
            self._cancel_waiting_rerun(root),
        )
        return self._dice.choice(stories)

    def _cancel_waiting_rerun(self, root: int) -> s.Story:
        """Returns a story whose rerun is cancelled while it waits for a missing host."""
        body = s.Call(self._token()), s.Call(self._token(), is_awaited=True)
        cancel = s.Manage("cancel", root, after=1)
        actions = s.Start(), cancel, s.Rerun(root, after=1), cancel
        return s.Story(s.Call(root, body=body, host="late"), actions)

    def _stop_without_host(self) -> s.Story:
        """Returns a story whose saga is stopped after its host may have left."""
        dice, root = self._dice, self._token()
        body = (s.Compensated(self._token(), (s.Sleep(9), self._work())),)
        call = s.Call(root, dice.choice(("plain", "pooled", "object")), body, host="late")
        after = dice.choice((7, 12, 40))
        return dice.choice(
            (
                s.Story(call, (s.Start(), s.Manage("cancel", root, after=after))),
                s.Story(replace(call, unique="replace"), (s.Start(), s.Start(after=after))),
                s.Story(replace(call, deadline=after), (s.Start(),)),
            )
        )

    def _vary(self, story: s.Story) -> s.Story:
        """Sometimes replaces a story with one whose events need a particular order."""
        return self._pick(
            (7, lambda: story),
            (4 * self._has("pooled"), self._stop_in_queue),
            (2 * self._has("pooled"), self._await_in_own_pool),
            (2, self._call_during_cleanup),
            (1, self._roll_back_writes),
            (5 * self._has("host"), self._stop_without_host),
        )

    def _stop_in_queue(self) -> s.Story:
        """Stops a call that is waiting for its sender's slot, and then uses its keys again."""
        dice, token = self._dice, self._token
        target = dice.choice(("pooled", "object", *s.KEYED))
        unique = None if target == "workflow" else dice.choice((None, None, "join", "replace"))
        waiter = s.Call(token(), target, self._leaf(), unique=unique)
        stop = s.Manage(dice.choice(("cancel", "kill")), waiter.token, after=2)
        sender = s.Call(token(), "pooled", (waiter, s.Work(token(), 3)))
        return s.Story(sender, (s.Start(), stop, s.Start(after=self._pause())))

    def _await_in_own_pool(self) -> s.Story:
        """Awaits a chain of calls that need their callers' slot, directly or through a relay."""
        call = s.Call(self._token(), "pooled", (s.Work(self._token()),), is_awaited=True)
        if self._dice.random() < 0.5:
            call = s.Call(self._token(), "plain", (call,), is_awaited=True)
        for _ in range(2):
            call = s.Call(self._token(), "pooled", (call,), is_awaited=True)
        return s.Story(s.Call(self._token(), "pooled", (call,)), (s.Start(),))

    def _call_during_cleanup(self) -> s.Story:
        """Stops the holder of a unique key, and calls again while it may still be winding down."""
        dice, token = self._dice, self._token
        saga = s.Compensated(token(), (self._work(), s.Sleep(3)), dice.random() < 0.5)
        target, unique = dice.choice(("plain", "object")), dice.choice(("join", "join", "replace"))
        call = s.Call(token(), target, (saga,), unique=unique)
        stop = s.Manage(dice.choice(("cancel", "cancel", "kill")), call.token, after=2)
        return s.Story(call, (s.Start(), stop, self._start(self._pause())))

    def _roll_back_writes(self) -> s.Story:
        """Fails a workflow that has written its state any number of times in each of its runs."""
        dice, token = self._dice, self._token
        body: list[s.Operation] = [s.Store(token()) for _ in range(dice.randint(2, 3))]
        body += [s.Continue()] * dice.randint(1, 2)
        dice.shuffle(body)
        return s.Story(s.Call(token(), "workflow", (*body, s.Gate(token()))), (s.Start(),))

    def _metered_backlog(self) -> s.Story:
        """Sends more calls than the rate limit lets start together."""
        call = s.Call(self._token(), "metered", (s.Work(self._token()),))
        return s.Story(call, (s.Start(self._dice.randint(7, 10), after=self._pause()),))

    def _pause(self) -> float:
        """Returns the time between two actions, which is often too short for anything to settle."""
        return round(self._dice.uniform(0, self._dice.choice((0.3, 3, 8))), 2)

    def _start(self, after: float) -> s.Action:
        copies = 2 if self._maybe("burst", 0.7) else 1
        in_bulk = copies > 1 and round(after * 100) % 2 == 0  # a draw would change all seeds
        return s.Start(copies, in_bulk, after=after)

    def _episode(self, root: s.Call) -> list[s.Action]:
        """Returns an action, or a few that an operator would perform one after the other."""
        dice, has, pause = self._dice, self._has, self._pause
        calls = [call for call in _calls_in((root,)) if call.target not in s.GATHERED]
        call = dice.choice(calls) if calls and dice.random() < 0.3 else root
        has_own_id, is_workflow = call.target not in s.GATHERED, call.target == "workflow"

        def apply(*verbs: str) -> list[s.Action]:
            return [self._apply(dice.choice(verbs), call)]

        return self._pick(
            (2 if root.unique or has("reusable") else 0.6, lambda: [self._start(pause())]),
            (has("cancel"), lambda: apply("cancel")),
            (has("kill") * 1.5, lambda: apply("kill")),
            (has("pause") * has_own_id, lambda: apply("pause", "pause", "resume")),
            (has("purge"), lambda: [*apply("purge"), self._start(pause())]),
            (has("purge") * has_own_id / 3, lambda: apply("purge", "purge-journal")),
            (has("delay") * has_own_id / 4, lambda: apply("start")),
            (has("bulk") * has("gate") / 2, lambda: apply("retry")),
            (has("rerun") * has_own_id * 3, lambda: self._rerun(call)),
            (has("promise") * is_workflow / 2, lambda: [s.Approve(call.token, after=pause())]),
            (
                has("signal") or has("awakeable") / 3,
                lambda: [s.Answer(self._maybe("bulk"), after=pause())],
            ),
        )

    def _apply(self, verb: str, call: s.Call) -> s.Action:
        prefers_bulk = call.target in s.GATHERED or self._maybe("bulk")
        if verb not in SINGLE_VERBS or (verb in BULK_VERBS and prefers_bulk):
            return s.Bulk(verb, after=self._pause())
        return s.Manage(verb, call.token, after=self._pause())

    def _rerun(self, call: s.Call) -> list[s.Action]:
        """Perhaps stops the invocation first, and perhaps has second thoughts about the rerun."""
        dice = self._dice
        names = [_STEP_NAMES[type(each)] for each in call.body if type(each) in _STEP_NAMES]
        steps = [f"{name}#{occurrence}" for name in names for occurrence in ("1", "last", "last")]
        interrupt = self._maybe("interrupt", 0.8)
        stops = ("pause", "cancel", "kill")
        before = [verb for verb in stops if self._maybe(verb, 0.2 if interrupt else 0.6)]
        after = [verb for verb in ("cancel", "kill") if self._maybe(verb, 0.25)]
        from_step, after_fix = dice.choice([None, *steps]), dice.random() < 0.7
        return [
            *(self._apply(verb, call) for verb in before),
            s.Rerun(call.token, from_step, after_fix, interrupt, after=self._pause()),
            *(self._apply(verb, call) for verb in after),
        ]

    def _service_pauses(self) -> tuple[s.PauseService, ...]:
        dice = self._dice
        return tuple(
            s.PauseService(
                dice.choice(self._targets),
                dice.choice((0, 0.5, 3, 8, 15)),
                dice.random() < 0.5,
                after=self._pause(),
            )
            for _ in range(dice.choice((0, 0, 0, 0, 1, 2)))
        )

    def _outages(self) -> list[s.Outage]:
        dice = self._dice
        return [
            s.Outage(dice.choice((3, 20, 35)), dice.random() < 0.5, after=self._pause())
            for _ in range(dice.randint(1, 2))
        ]

    def _system_actions(self) -> tuple[s.Action, ...]:
        dice, actions = self._dice, list[s.Action]()
        for _ in range(dice.randint(1, 2) * self._has("deploy")):
            options = dice.randint(1, 2), dice.random() < 0.4, dice.choice([0, 0, 0.3, 3])
            deploy = s.Deploy(*options, after=self._pause())
            # Drawing the name would change the scenarios of existing seeds.
            actions.append(
                replace(deploy, pool="renamed") if actions and not deploy.keeps_version else deploy
            )
        for _ in range(dice.randint(1, 3) * self._has("faults")):
            actions.append(s.Disrupt(after=self._pause()))
        if self._has("backfill"):
            actions.append(s.Backfill(dice.randint(1, 3), dice.random() < 0.5, after=self._pause()))
        dice.shuffle(actions)
        return tuple(actions)


def _calls_in(operations: s.Operations) -> Iterator[s.Call]:
    for operation in operations:
        if isinstance(operation, s.Call):
            yield operation
        yield from _calls_in(getattr(operation, "body", ()))

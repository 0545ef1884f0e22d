"""Generates trees and stories from a seed. Each seed enables only some of the features."""

import random
from collections.abc import Callable
from itertools import count
from typing import NamedTuple, TypeVar, get_args

from msgspec.structs import replace
from tests.simulation.harness.product.admin import RerunParameter
from tests.simulation.harness.product.effects import stories as s
from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.scenario import Action, Deploy, Disrupt

T = TypeVar("T")

FEATURES = {
    # Programs
    "saga": 0.5,
    "gather": 0.4,
    "group": 0.4,
    "wait": 0.25,
    "timeout": 0.35,
    "try": 0.4,
    "shield": 0.15,
    "loop": 0.15,
    "call": 0.45,
    "detached": 0.4,
    "continue": 0.2,
    "signal": 0.15,
    "awakeable": 0.2,
    "cleanup": 0.2,
    "draw": 0.15,
    "stumble": 0.15,
    # Steps
    "retries": 0.4,
    "pauses": 0.15,
    "slow stops": 0.3,
    "failing refunds": 0.3,
    "continue on error": 0.3,
    # Callees
    "object": 0.2,
    "workflow": 0.2,
    "idempotency": 0.15,
    "shared": 0.3,
    "queue": 0.3,
    "deadline": 0.15,
    "delay": 0.15,
    # Actions
    "cancel": 0.5,
    "kill": 0.25,
    "pause": 0.15,
    "rerun": 0.25,
    "interrupt": 0.25,
    "repeated signal": 0.5,
    "early retry": 0.15,
    "deploy": 0.1,
    "faults": 0.2,
}
"""How likely a seed is to enable each feature."""

_THEMES = (
    (),
    ("saga", "call", "failing refunds"),
    ("saga", "call", "interrupt", "cancel"),
    ("saga", "gather", "timeout", "cancel", "rerun"),
    ("saga", "call", "workflow", "idempotency", "try"),
    ("workflow", "signal", "rerun", "interrupt"),
    ("object", "gather", "rerun"),
    ("signal", "continue"),
    ("call", "detached", "kill", "timeout"),
)
"""Features that rarely meet by chance. Each seed also enables one of these groups."""

_STORIES = 3
_CONTINUING_SHARE = 0.4  # of the seeds, in which the operator continues from failures
_BLOCKS_MAX = 4  # in one story
_SECONDS = (0, 0, 0.5, 1, 2, 3, 6)
_TIMEOUTS = (0.9, 2.4, 4.9)  # in a tie, it would be unclear what has cancelled a saga


class _Position(NamedTuple):
    """Where in a program a node goes."""

    target: t.Target
    in_saga: bool = False
    is_concurrent: bool = False
    holds_key: bool = False  # calling another shared key from here could deadlock


def generate(seed: int) -> s.Scenario:
    """Returns the scenario of a seed."""
    dice = random.Random(seed)
    generator = _Generator(dice)
    scenario = generator.scenario()

    def vary(action: Action) -> Action:
        if isinstance(action, s.Rerun) and action.from_step is not None:
            return replace(action, parameter=dice.choice(get_args(RerunParameter)))
        return action

    stories = [replace(each, actions=(*map(vary, each.actions),)) for each in scenario.stories]
    if dice.random() < 0.15:
        stories.append(generator.leave_calls_behind())
    if any(story.call.target == "debounced" for story in stories):
        scenario = replace(scenario, debouncing=dice.choice(get_args(s.Debouncing)))
    scenario = replace(scenario, stories=(*stories,))
    return generator.add_continuing(scenario) if dice.random() < _CONTINUING_SHARE else scenario


class _Generator:
    def __init__(self, dice: random.Random) -> None:
        self._dice = dice
        self._features = {name for name, share in FEATURES.items() if dice.random() < share}
        self._features.update(dice.choice(_THEMES))
        self._token = count(1).__next__
        self._blocks_left = 1
        self._object_key = self._token()

    def scenario(self) -> s.Scenario:
        dice = self._dice
        stories = self._meeting() if self._has("shared") else []
        if self._has("queue"):
            stories += self._queue()
        stories += [self._story(self._root()) for _ in range(_STORIES - len(stories) // 2)]
        if dice.random() < 0.5:
            stories[-1] = self._rare_story()
        actions: list[Action] = [Deploy(after=self._pause())] * self._has("deploy")
        for _ in range(dice.randint(1, 3) * self._has("faults")):
            actions.append(Disrupt(after=self._pause()))
        if self._has("early retry"):
            actions += [s.Fix(after=2 + self._pause()), s.Retry()]
        scenario = s.Scenario(
            tuple(stories),
            tuple(actions),
            suspends_early=dice.random() < 0.3,
            has_lazy_state=dice.random() < 0.3,
            retries_before_fix=dice.random() < 0.15,
            has_sync_handlers=dice.random() < 0.15,
        )
        stories[-2] = self._pick(
            (10, lambda: stories[-2]),
            (1, self._revert_changes),
            (1, lambda: self._cross_suspensions(s.time_to_suspension(scenario.suspends_early))),
        )
        return replace(scenario, stories=tuple(stories))

    # --- Choices ----------------------------------------------------------------------------------

    def _has(self, feature: str) -> bool:
        assert feature in FEATURES, feature
        return feature in self._features

    def _maybe(self, feature: str, probability: float = 0.5) -> bool:
        return self._has(feature) and self._dice.random() < probability

    def _pick(self, *rows: tuple[float, Callable[[], T]]) -> T:
        """Calls the function of one row, chosen by weight. A disabled row has the weight 0."""
        weights, functions = zip(*rows, strict=True)
        return self._dice.choices(functions, weights)[0]()

    def _pause(self) -> float:
        return round(self._dice.uniform(0, self._dice.choice((0.3, 3, 3, 7))), 2)

    # --- Calls ------------------------------------------------------------------------------------

    def _root(self) -> t.Call:
        self._blocks_left = self._dice.randint(2, _BLOCKS_MAX)
        return self._call(None)

    def _call(self, caller: _Position | None) -> t.Call:
        dice, maybe, token = self._dice, self._maybe, self._token()
        target = dice.choice(["service", *filter(self._has, ("object", "workflow"))])
        holds_key = caller is not None and caller.holds_key
        key = self._object_key if target == "object" and not holds_key else 0
        is_detached = caller is not None and maybe("detached")
        mode = dice.choice(("shield", "send", "send", "attach")) if is_detached else "await"
        is_undone = bool(caller and caller.in_saga and not is_detached and dice.random() < 0.5)
        body = self._handler_body(_Position(target, holds_key=holds_key or key != 0), caller)
        can_delay = caller is None or mode in ("send", "attach")
        return t.Call(
            token,
            (self._book(), *body) if is_undone else body,
            target,
            mode,
            key,
            sharing="idempotency" if target == "service" and maybe("idempotency") else None,
            is_undone_by_caller=is_undone,
            delay=dice.choice((1, 4)) if can_delay and maybe("delay") else 0,
            deadline=dice.randint(1, 8) if maybe("deadline") else None,
        )

    def _shared_call(self) -> t.Call:
        """Returns a call that several stories make, and that lasts long enough for them to meet."""
        token, sharing = self._token(), self._dice.choice((None, "idempotency", "join"))
        target: t.Target = "service" if sharing else "workflow"
        # A unique key is free again afterwards, so each caller might book once more.
        body = () if sharing == "join" else self._body(_Position(target, holds_key=True), 1)
        return t.Call(token, (t.Sleep(self._token(), 7), *body), target, key=token, sharing=sharing)

    def _meeting(self) -> list[s.Story]:
        """Returns stories that all make the same call, and may give up on it."""
        dice, token, shared = self._dice, self._token, self._shared_call()
        stories = [s.Story(shared, at=self._pause() / 2)] if dice.random() < 0.35 else []
        for _ in range(dice.choice((2, 2, 3)) - len(stories)):
            node: t.Node = replace(shared, mode="send" if dice.random() < 0.15 else "await")
            if dice.random() < 0.4:
                node = t.Timeout(token(), (node,), dice.choice((2, 4)))
            if self._maybe("saga", 0.3):
                node = t.Saga(token(), (self._book(), node))
            if shared.target == "workflow":
                node = t.Try(token(), (node,), (t.Sleep(token(), 6),))
            story = self._story(caller := t.Call(token(), (node,)))
            stop = s.Manage(dice.choice(("cancel", "kill")), caller.token, after=self._pause())
            actions = (stop,) if dice.random() < 0.4 else story.actions
            stories.append(s.Story(caller, actions, story.at / 2))
        return stories

    def _queue(self) -> list[s.Story]:
        """Returns short calls that write to the same key."""
        dice, stories = self._dice, []
        target: t.Target = dice.choice(("object", "object", "debounced", "service"))
        key = self._object_key if target == "object" else self._token()
        for _ in range(3):
            body: t.Nodes = (self._failure(),) if dice.random() < 0.6 else ()
            body += (t.Write(self._token(), self._step()),)
            if target == "object":
                body = (self._change(), *body)
            sharing: t.Sharing | None = "replace" if target == "service" else None
            call = t.Call(self._token(), body, target, key=key, sharing=sharing)
            story = self._story(call)
            rerun = s.Rerun(call.token, dice.randrange(2), after=2 + self._pause())
            actions = dice.choice(((), (), story.actions, (rerun,)))
            stories.append(replace(story, actions=() if target == "debounced" else actions))
        return stories

    # --- Trees ------------------------------------------------------------------------------------

    def _handler_body(self, position: _Position, caller: _Position | None) -> t.Nodes:
        body = self._body(position, 2 if caller else 3)
        if self._maybe("continue", 0.2 if caller else 0.6):
            body += (t.Continue(self._token()), *self._body(position, 2))
        return (*body, self._failure()) if self._dice.random() < 0.2 else body

    def _body(self, position: _Position, length_max: int = 2) -> t.Nodes:
        return tuple(self._node(position) for _ in range(self._dice.randint(1, length_max)))

    def _node(self, position: _Position) -> t.Node:
        if self._blocks_left > 0 and self._dice.random() < 0.6:
            self._blocks_left -= 1
            return self._block(position)
        return self._leaf(position)

    def _leaf(self, position: _Position) -> t.Node:
        has, token = self._has, self._token
        return self._pick(
            (3, self._book),
            (0.8, self._failure),
            (1.2, lambda: t.Sleep(token(), self._dice.choice(_SECONDS))),
            (3 * has("signal"), lambda: t.Receive(token())),
            (2 * has("awakeable"), self._ask),
            (has("draw"), lambda: t.Draw(token())),
            (has("stumble") and not position.is_concurrent, lambda: t.Stumble(token())),
            (3 * (position.target != "service"), self._change),
            (2 * (position.target == "workflow"), lambda: t.Approval(token())),
        )

    def _block(self, position: _Position) -> t.Node:
        dice, has, token, body = self._dice, self._has, self._token, self._body
        shielded = position._replace(in_saga=False, is_concurrent=True)
        return self._pick(
            (0.1, self._book),
            (has("saga") * (0.7 if position.in_saga else 2.5), lambda: self._saga(position)),
            (has("call") * 2, lambda: self._call(position)),
            (has("gather"), lambda: t.Gather(token(), self._fork(position), dice.random() < 0.3)),
            (has("group"), lambda: t.Group(token(), self._fork(position))),
            (has("wait"), lambda: t.Wait(token(), self._fork(position), dice.random() < 0.5)),
            (has("timeout"), lambda: t.Timeout(token(), body(position), dice.choice(_TIMEOUTS))),
            (has("try"), lambda: t.Try(token(), body(position), body(position, 1))),
            (has("cleanup"), lambda: t.OnCancel(token(), body(position), (self._check(),))),
            (has("object") * has("detached"), self._sends),
            (has("shield"), lambda: t.Shield(token(), body(shielded))),
            (has("loop"), lambda: t.Loop(token(), body(position, 1))),
        )

    def _fork(self, position: _Position) -> t.Nodes:
        inside = position._replace(is_concurrent=True)
        return tuple(self._branch(inside) for _ in range(self._dice.choice((2, 2, 3))))

    def _branch(self, position: _Position) -> t.Node:
        return self._pick(
            (1, lambda: self._node(position)),
            (1, lambda: t.Sequence(self._token(), (self._node(position), self._node(position)))),
            (0.5, self._failure),
            (self._has("saga") * 1.5, lambda: self._saga(position)),
        )

    def _saga(self, position: _Position) -> t.Saga:
        dice, token = self._dice, self._token()
        body: t.Nodes = (self._book(),) if dice.random() < 0.7 else ()
        body += self._body(position._replace(in_saga=True))
        if dice.random() < 0.35:
            body += (self._failure(),)
        return t.Saga(token, body, self._maybe("continue on error"))

    def _book(self) -> t.Book:
        dice, refund = self._dice, self._step()
        if self._maybe("failing refunds", 0.4):
            refund = t.Step(refund.seconds, dice.choice(("broken", "broken", "declined", "down")))
        return t.Book(self._token(), self._step(), refund, self._maybe("call", 0.4))

    def _check(self) -> t.Check:
        return t.Check(self._token(), self._step())

    def _ask(self) -> t.Ask:
        return t.Ask(self._token(), self._dice.choice(_SECONDS), self._dice.random() < 0.25)

    def _sends(self) -> t.Loop:
        send = t.Call(self._token(), (self._change(),), "object", "send", self._object_key)
        return t.Loop(self._token(), (send,), 3)

    def _change(self) -> t.Change:
        return t.Change(self._token(), self._dice.choice((*get_args(t.Field), "appended")))

    def _failure(self) -> t.Node:
        token, seconds = self._token(), self._dice.choice(_SECONDS[:5])
        return self._pick(
            (6, lambda: t.Check(token, t.Step(seconds, "broken"))),
            (1, lambda: t.Raise(token)),
            (self._has("retries"), lambda: t.Check(token, t.Step(seconds, "down"))),
        )

    def _step(self) -> t.Step:
        dice = self._dice
        step = t.Step(dice.choice(_SECONDS), stop_seconds=2 * self._maybe("slow stops"))
        if self._maybe("retries", 0.3):
            failure = dice.choice(("flaky", "lost", "lost", "hangs"))
            return replace(step, failure=failure, backoff=dice.choice((0.25, 3)))
        return replace(step, failure="pauses") if self._maybe("pauses", 0.2) else step

    # --- Actions ----------------------------------------------------------------------------------

    def _story(self, root: t.Call) -> s.Story:
        dice, actions = self._dice, list[Action]()
        calls = [node for node in t.walk((root,)) if isinstance(node, t.Call)]
        for call in calls:
            actions += self._messages(call)
        dice.shuffle(actions)
        for _ in range(dice.choice((0, 1, 1, 2, 2))):
            actions += self._episode(root, dice.choice(calls) if dice.random() < 0.3 else root)
        return s.Story(root, tuple(actions), self._pause())

    def _rare_story(self) -> s.Story:
        """Returns a story with a precondition that independent choices would rarely meet."""
        dice, token, root = self._dice, self._token, self._token()
        self._blocks_left = 1
        saga = self._saga(_Position("service"))

        def tell(body: t.Nodes, *actions: Action, target: t.Target = "service") -> s.Story:
            return s.Story(t.Call(root, body, target), actions)

        def rerun(step: int | None) -> s.Rerun:
            return s.Rerun(root, step, dice.random() < 0.5, after=2 + self._pause())

        early = s.Signal(root), s.Approve(root), s.Signal(root)
        waits = [t.Receive(token()), t.Receive(token()), t.Approval(token()), self._book()]
        waits += [t.Continue(token())] * (dice.random() < 0.3)
        dice.shuffle(waits)
        unrefundable = replace(self._book(), refund=t.Step(failure="declined"))
        child = t.Call(token(), (replace(saga, body=(*saga.body, t.Sleep(token(), 6))),))
        stop = s.Manage(dice.choice(("cancel", "kill")), root, after=self._pause())
        stories = (
            tell((t.Sleep(token(), 1), *waits), *early, rerun(0), target="workflow"),
            tell((replace(saga, body=(self._book(), unrefundable, *saga.body, self._failure())),)),
            tell((child,), *[stop] * (dice.random() < 0.6), rerun(None)),
        )
        return dice.choice(stories)

    def leave_calls_behind(self) -> s.Story:
        """Returns a story whose cancellation or deadline doesn't reach the tasks of its calls."""
        dice, token = self._dice, self._token

        def call() -> t.Call:
            mode = dice.choice(("await", "await", "await", "shield", "attach"))
            return t.Call(token(), (t.Sleep(token(), 6), t.Check(token())), mode=mode)

        def race(*body: t.Node) -> t.Wait:
            return t.Wait(token(), body, cancels_losers=False)

        work = race(call(), call(), t.Shield(token(), (race(call()),)))
        cleanup = (race(call(), t.Sleep(token(), 0.5)),) * dice.randrange(2)
        deadline = dice.choice((None, 2.4))
        root = t.Call(token(), (t.OnCancel(token(), (work,), cleanup),), deadline=deadline)
        cancel = s.Manage("cancel", root.token, after=self._pause())
        return s.Story(root, () if deadline else (cancel,))

    def add_continuing(self, scenario: s.Scenario) -> s.Scenario:
        """Makes the operator continue from failures, and adds a story that fails inside calls."""
        dice, root = self._dice, self._fail_inside(depth=self._dice.choice((1, 1, 2)))
        during = list[Action]()
        if dice.random() < 0.25:  # A job takes only a few messages.
            during.append(Disrupt(after=round(dice.uniform(0, 0.06), 3)))
        if dice.random() < 0.4:
            verb = dice.choice(("cancel", "kill"))
            during.append(s.Manage(verb, root.token, dice.random() < 0.5, after=self._pause() / 2))
        followed, requests = self._follow_original_id()
        actions = (
            replace(each, from_failure=dice.random() < 0.7) if isinstance(each, s.Retry) else each
            for each in scenario.actions
        )
        return replace(
            scenario,
            stories=(*scenario.stories, s.Story(root, at=self._pause()), followed),
            actions=(*actions,),
            retries_before_fix=scenario.retries_before_fix or dice.random() < 0.15,
            continues_first=True,
            while_continuing=(*during, *requests),
        )

    def _follow_original_id(self) -> tuple[s.Story, list[Action]]:
        """Returns a story that fails in a fan-out, and a client's requests once it continues."""
        dice, token = self._dice, self._token
        target = dice.choice(("service", "service", "object", "workflow"))
        seconds = dice.sample((0.5, 1.5, 2, 2.5, 3.5, 4, 6), dice.randint(1, 4))
        bookings = (t.Book(token(), t.Step(each)) for each in seconds)
        fan_out: t.Node = t.Gather(token(), (t.Book(token(), t.Step(1, "broken")), *bookings))
        if dice.random() < 0.25:  # The message arrives in the part that continuing discards.
            wait = t.Approval(token()) if target == "workflow" else t.Receive(token())
            fan_out = t.Try(token(), (fan_out,), (wait, t.Raise(token())))
        sends = tuple(
            t.Call(token(), (t.Sleep(token(), 40), t.Book(token())), each, "send")
            for each in ("service", "workflow") * dice.randrange(2)
        )
        waits = [t.Receive(token()) for _ in range(dice.randint(1, 3))]
        waits += [t.Approval(token())] * (target == "workflow")
        body = (*sends, fan_out, *waits, t.Sleep(token(), 6), self._book())
        sharing = "idempotency" if target == "service" and dice.random() < 0.3 else None
        root = call = t.Call(token(), body, target, sharing=sharing)
        if dice.random() < 0.3:
            root = t.Call(token(), (call,))
        early: list[Action] = [
            s.Signal(call.token, 1 + self._maybe("repeated signal"), after=self._pause() / 2)
            for _ in range(dice.randint(0, 3))
        ]
        early += [s.Approve(call.token, after=self._pause() / 2)] * (target == "workflow")
        requests: list[Action] = [s.Signal(call.token, by_original_id=True, after=0.5)]
        if dice.random() < 0.6:
            verb = dice.choice(("cancel", "kill", "kill") if sends else ("cancel", "kill"))
            stopped = dice.choice((root, call))
            requests.append(s.Manage(verb, stopped.token, True, after=self._pause() / 2))
        requests.append(s.Await(call.token))
        if sends and dice.random() < 0.8:  # The repair would wait for the sends to end.
            early += [s.Fix(after=12), s.Retry(from_failure=True), *requests]
            requests = []
        return s.Story(root, (*early,), self._pause()), requests

    def _fail_inside(self, depth: int) -> t.Call:
        """Returns a call that books, fails this many calls further down, and has work left."""
        dice, token = self._dice, self._token
        target = dice.choice(("service", "service", "object", "workflow"))
        failure: t.Node = self._fail_inside(depth - 1) if depth else self._failed_booking()
        self._blocks_left = 0
        leaf = self._leaf(_Position(target, is_concurrent=True))
        failure = self._pick(
            (4, lambda: failure),
            (1, lambda: t.Gather(token(), (self._book(), failure), dice.random() < 0.3)),
            (1, lambda: t.Group(token(), (failure, self._book()))),
            (1, lambda: t.Saga(token(), (self._book(), failure))),
        )
        body = leaf, self._book(), failure, t.Sleep(token(), 3), self._book()
        sharing = "idempotency" if target == "service" and dice.random() < 0.3 else None
        return t.Call(token(), body[dice.randrange(2) :], target, sharing=sharing)

    def _failed_booking(self) -> t.Book:
        return t.Book(self._token(), t.Step(self._dice.choice(_SECONDS[:5]), "broken"))

    def _revert_changes(self) -> s.Story:
        """Returns a story whose state goes back to values that it has had before."""
        dice, token = self._dice, self._token
        body: t.Nodes = tuple(
            replace(self._change(), reverts_after=dice.choice((None, 0.2, 1, 6))) for _ in range(3)
        )
        if self._maybe("gather"):
            body = (t.Gather(token(), body),)
        call = t.Call(token(), body, dice.choice(("object", "workflow")))
        cancel = s.Manage("cancel", call.token, after=self._pause())
        return s.Story(call, (cancel,) * self._maybe("cancel"))

    def _cross_suspensions(self, wait_s: float) -> s.Story:
        """Returns a story whose waits end just as the handler is being suspended."""
        dice, token, root = self._dice, self._token, self._token()

        def seconds() -> float:
            return round(wait_s + dice.uniform(0, 0.02), 3)

        signals = tuple(s.Signal(root, after=seconds()) for _ in range(dice.randint(1, 3)))
        last = self._pick(
            (1, lambda: t.Ask(token(), seconds())),
            (1, lambda: t.Sleep(token(), seconds())),
            (1, lambda: t.Call(token(), (t.Check(token(), t.Step(seconds())),))),
        )
        return s.Story(t.Call(root, (*(t.Receive(token()) for _ in signals), last)), signals)

    def _messages(self, call: t.Call) -> list[Action]:
        """Returns signals and approvals, which mostly arrive before the handler waits for them."""
        dice, kinds = self._dice, {type(node) for node in t.walk(call.body)}
        messages = list[Action]()
        for _ in range(dice.randint(0, 3) * (t.Receive in kinds)):
            copies = 1 + self._maybe("repeated signal")
            messages.append(s.Signal(call.token, copies, after=self._pause() / 4))
        for _ in range(dice.randint(0, 2) * (t.Approval in kinds and call.target == "workflow")):
            messages.append(s.Approve(call.token, after=self._pause() / 4))
        return messages

    def _episode(self, root: t.Call, call: t.Call) -> list[Action]:
        dice, has, pause = self._dice, self._has, self._pause
        step = dice.randrange(12) if dice.random() < 0.7 else None
        is_owned = call.mode == "await" and not call.is_shared
        interrupted = call if is_owned else root
        fix = [s.Fix()] * (dice.random() < 0.5)

        def apply(*verbs: str) -> list[Action]:
            return [s.Manage(verb, call.token, after=pause()) for verb in verbs]

        return self._pick(
            (0.1, list),
            (has("cancel"), lambda: apply("cancel")),
            (has("cancel") / 5, lambda: [s.CancelAll(call.target, after=pause())]),
            (has("kill"), lambda: apply("kill")),
            (has("pause"), lambda: apply("pause", dice.choice(("resume", "cancel")))),
            (has("rerun"), lambda: [s.Rerun(root.token, step, after=pause()), *fix]),
            (
                has("interrupt"),
                lambda: [s.Rerun(interrupted.token, step, True, after=pause()), *fix],
            ),
        )

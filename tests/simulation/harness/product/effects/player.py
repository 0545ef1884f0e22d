"""Plays a scenario, repairs what has gone wrong as the manual advises, and reads the results."""

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from math import inf
from typing import Any, NamedTuple, get_args

from tests.simulation.harness.product.admin import call_admin, find_entry, list_invocations
from tests.simulation.harness.product.backend import Backend
from tests.simulation.harness.product.effects import stories as s
from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.effects.places import Places
from tests.simulation.harness.product.effects.services import (
    HANDLER_NAMES,
    REFUND_HANDLER,
    SIGNAL,
    key_of,
    services_for,
)
from tests.simulation.harness.product.effects.world import Note, Request, Run, World
from tests.simulation.harness.product.scenario import Action, Deploy, Disrupt

from perdure import InvocationPaused, Started, TerminalError, Unreachable

_SAGA_SKIPS = ("saga_succeeded", "unverified")
_POLL_S = 8
_PATIENCE_S = 70  # without any progress; longer than all sleeps, delays and backoffs
_RESULT_WAIT_S = 20
_STEP_NAMES = {*get_args(t.Action), *HANDLER_NAMES.values(), REFUND_HANDLER}


class RerunPoint(NamedTuple):
    """The step or call from which a run is repeated."""

    run: Run
    step: Note


class Player:
    """Acts as every client and as the operator, and records each request in the world."""

    def __init__(self, scenario: s.Scenario, backend: Backend, world: World) -> None:
        self._scenario, self._backend, self._world = scenario, backend, world
        self._places = Places(scenario)
        self._services = services_for(
            scenario.suspends_early,
            scenario.has_lazy_state,
            scenario.has_sync_handlers,
            scenario.debouncing,
        )
        self._number = count(1).__next__

    async def play(self) -> None:
        backend, scenario = self._backend, self._scenario
        await backend.start(self._services.make_app())
        try:
            if backend.is_on_old_version:  # which doesn't have all the rules
                await backend.heal()
            self._client = backend.client()
            await asyncio.sleep(1)  # a new leader holds back keyed calls for this long
            await asyncio.gather(
                self._perform_all(scenario.actions), *map(self._tell, scenario.stories)
            )
            await backend.heal()
            if await self._repair():
                await self._inspect()
            self._world.has_faults |= backend.has_faults
        finally:
            await backend.stop()

    @contextmanager
    def _request(self, verb: str, place: str = "", id: str = "") -> Iterator[Request]:
        self._world.requests.append(request := Request(verb, place, id, self._world.now()))
        try:
            yield request
        except (Unreachable, InvocationPaused, TimeoutError):
            return
        except TerminalError as error:
            if "there is no job" in str(error):
                return  # A job that was lost with its node may have done some of its work.
            request.status, request.response = error.code, str(error)
        else:
            request.status = 200
        request.answered = self._world.now()

    def _handle(self, invocation_id: str) -> Started[Any]:
        return self._client.invocation(self._services.run, invocation_id)

    # --- Actions ----------------------------------------------------------------------------------

    async def _tell(self, story: s.Story) -> None:
        await asyncio.sleep(story.at)
        target, options, job = self._services.prepare(story.call, str(story.call.token))
        with self._request("send", job.place) as request:
            request.invocation = (await self._client.using(**options).send(target, job)).id
        await self._perform_all(story.actions)

    async def _perform_all(self, actions: tuple[Action, ...]) -> None:
        for action in actions:
            await asyncio.sleep(action.after)
            await self._perform(action)

    async def _perform(self, action: Action) -> None:
        match action:
            case s.Manage(verb, call) if found := self._find(call, action.by_original_id):
                await self._manage(verb, *found)
            case s.Rerun(call) if found := self._find(call):
                await self._rerun(action, *found)
            case s.Signal(call, copies) if found := self._find(call, action.by_original_id):
                await self._signal(*found, copies)
            case s.Await(call) if found := self._find(call, original=True):
                await self._await_result(*found)
            case s.Approve(call):
                for place in self._find_places(call):
                    await self._approve(place)
            case s.CancelAll(target):
                with self._request("cancel all"):
                    await self._client.list(handler=self._services.handler_of(target)).cancel()
            case s.Retry(from_failure):
                await self._retry(from_failure=from_failure)
            case s.Fix():
                self._world.is_fixed = True
            case Deploy():
                with self._request("deploy"):
                    await self._backend.deploy(self._services.make_app(), str(self._number()))
            case Disrupt():
                self._world.has_faults = True
                with self._request("disrupt"):
                    await self._backend.disrupt()

    def _find_places(self, token: int) -> list[str]:
        return [place for place, call in self._places.calls.items() if call.token == token]

    def _find(self, token: int, original: bool = False) -> tuple[str, str] | None:
        """Returns the place and id of a call's latest or original invocation, if it has one yet."""
        world, places = self._world, self._find_places(token)
        known = [(run.began, run.place, run.invocation) for run in world.runs.values()]
        known += [(r.sent, r.place, r.invocation) for r in world.requests if r.verb == "send"]
        known += [
            (each.sent, each.place, each.response)
            for each in world.requests
            if each.verb in ("rerun", "interrupt") and each.status == 200
        ]
        matches = [each for each in known if each[1] in places and each[2]]
        return (min if original else max)(matches)[1:] if matches else None

    async def _manage(self, verb: str, place: str, id: str) -> None:
        if verb == "resume":
            self._world.resumed.update(w.key for w in self._world.work if w.invocation == id)
        with self._request(verb, place, id):
            await getattr(self._handle(id), verb)()

    async def _rerun(self, action: s.Rerun, place: str, id: str) -> None:
        if not action.interrupt:
            await self._await_result(place, id)
        elif place not in self._places.roots and not self._is_awaited(place, id):
            return  # nobody would receive the new result
        runs = [run for run in self._world.runs.values() if run.invocation == id]
        notes = runs[-1].notes.values() if runs else ()
        steps, name = [note for note in notes if note.event in _STEP_NAMES], None
        with self._request("interrupt" if action.interrupt else "rerun", place, id) as request:
            if steps and action.from_step is not None:
                *earlier, chosen = steps[: action.from_step % len(steps) + 1]
                name = f"{chosen.event}#{1 + sum(each.event == chosen.event for each in earlier)}"
                request.detail = RerunPoint(runs[-1], chosen)
            if name is None or action.parameter == "from_step":
                started = await self._handle(id).rerun(from_step=name, interrupt=action.interrupt)
                request.response = started.id
            else:
                request.response = await self._rerun_by_index(action, place, id, name)

    async def _rerun_by_index(self, action: s.Rerun, place: str, id: str, step: str) -> str:
        index = await find_entry(self._backend, id, step)
        supports_from = not action.interrupt and self._places.calls[place].target != "workflow"
        if action.parameter == "from" and supports_from:
            query = f"from={index - 1}&deployment=latest"
        else:
            query = f"from_entry={index}&interrupt={str(action.interrupt).lower()}"
        path = f"/invocations/{id}/restart-as-new?{query}"
        return (await call_admin(self._backend, "PATCH", path))["new_invocation_id"]

    def _is_awaited(self, place: str, id: str) -> bool:
        """Returns whether an invocation is at work, and its caller is still waiting for it."""
        latest = {run.place: run for run in self._world.runs.values()}
        run, caller = latest[place], latest[self._places.sites[place].handler]
        endings = (
            run.when("returned", place),
            run.when("failed", place),
            caller.when("raised", place),
        )
        lineage = self._places.lineage(place)
        stops = (r for r in self._world.requests if r.verb in ("kill", "interrupt", "cancel"))
        return (
            run.invocation == id
            and min(endings) == inf
            and not any(r.place in lineage for r in stops)
        )

    async def _await_result(self, place: str, id: str) -> None:
        with self._request("result", place, id) as request:
            async with asyncio.timeout(_RESULT_WAIT_S):
                request.response = await self._handle(id).result()

    async def _signal(self, place: str, id: str, copies: int = 1) -> None:
        with self._request("signal", place, id) as request:
            request.detail = number = self._number()
            options = {"idempotency_key": str(number)} if copies > 1 else {}
            for _ in range(copies):
                await self._handle(id).signal(SIGNAL, number, **options)

    async def _approve(self, place: str) -> None:
        workflow = self._services.classes["workflow"](key_of(self._places.calls[place], place))
        with self._request("approve", place) as request:
            request.detail = self._number()
            request.response = await self._client.call(workflow.approve, request.detail)

    # --- Repair -----------------------------------------------------------------------------------

    async def _repair(self) -> bool:
        """Fixes the bug and retries in bulk. Returns whether all invocations have ended."""
        world = self._world
        if not await self._settle():
            return False
        if self._scenario.continues_first and not await self._continue_failures():
            return False
        for is_fixed in (False, True) if self._scenario.retries_before_fix else (True,):
            world.is_fixed |= is_fixed
            if all(record.outcome != "failed" for record in world.records.values()):
                break
            if not await self._settle_after(self._retry()):
                return False
        reports = (r.response for r in world.requests if r.verb == "retry" and r.status == 200)
        if any(skip.code in _SAGA_SKIPS for report in reports for skip in report.skips):
            world.sagas_included_at = world.now()
            return await self._settle_after(self._retry(_SAGA_SKIPS))
        return True

    async def _continue_failures(self) -> bool:
        """Fixes the bug and continues in bulk. Returns whether all invocations have ended."""
        scenario, world = self._scenario, self._world
        rounds = [(False, ())] * scenario.retries_before_fix + [(True, scenario.while_continuing)]
        if any(isinstance(each, Disrupt) for each in scenario.while_continuing):
            rounds.append((True, ()))  # for the invocations that the job didn't reach
        for is_fixed, actions in rounds:
            world.is_fixed |= is_fixed
            if all(record.outcome != "failed" for record in world.records.values()):
                break
            if not await self._settle_after(self._continue_during(actions)):
                return False
        return True

    async def _continue_during(self, actions: tuple[Action, ...]) -> None:
        await asyncio.gather(self._retry(from_failure=True), self._perform_all(actions))
        await self._backend.heal()

    async def _settle_after(self, work: Coroutine[Any, Any, None]) -> bool:
        task = asyncio.create_task(work)
        has_settled = await self._settle(task)
        task.cancel()
        return has_settled

    async def _retry(self, include: tuple[str, ...] = (), *, from_failure: bool = False) -> None:
        with self._request("retry") as request:
            request.from_failure = from_failure
            request.detail = await list_invocations(self._backend, self._world.origin_ms)
            failed = self._client.list(status="failed")
            request.response = await failed.retry(from_failure=from_failure, include=include)

    async def _settle(self, *tasks: asyncio.Task[None]) -> bool:
        """Helps invocations along, and returns whether they and the tasks have all ended."""
        world, progress, progressed_at = self._world, None, self._world.now()
        while world.now() - progressed_at < _PATIENCE_S:
            await asyncio.sleep(_POLL_S)
            is_quiet = all(task.done() for task in tasks) and all(w.ended < inf for w in world.work)
            with suppress(Unreachable):
                world.records = await list_invocations(self._backend, world.origin_ms)
                records = world.records.values()  # the operator's own calls are no progress
                outcomes = [r.outcome for r in records if not r.handler.endswith("/approve")]
                notes = sum(len(run.notes) for run in world.runs.values())
                previous, progress = progress, (outcomes, notes, len(world.effects))
                # A listing isn't a snapshot, so it can miss a call between partitions.
                if all(outcomes) and is_quiet and previous == progress:
                    await asyncio.gather(*tasks)
                    return True
                if previous != progress:
                    progressed_at = world.now()
                await self._help()
        return False

    async def _help(self) -> None:
        """Resumes paused invocations, and sends the signals and approvals that others await."""
        latest = {run.invocation: run for run in self._world.runs.values()}
        for id, record in self._world.records.items():
            run = latest.get(id)
            if record.status == "paused":
                verb = "kill" if await self._has_outdated_state(id) else "resume"
                await self._manage(verb, run.place if run else "", id)
            elif run is not None and record.outcome is None:
                for node in self._find_open_nodes(run):
                    if isinstance(node, t.Receive):
                        await self._signal(run.place, id)
                    elif isinstance(node, t.Approval):
                        await self._approve(run.place)

    async def _has_outdated_state(self, id: str) -> bool:
        """Returns whether a rerun has paused at a write that it can never make."""
        detail = await call_admin(self._backend, "GET", f"/perdure/invocations/{id}")
        return "overwrite newer state" in detail.get("last_failure", {}).get("message", "")

    def _find_open_nodes(self, run: Run) -> list[t.Node]:
        return [
            self._places.sites[place].node
            for event, place in run.notes
            if event == "began" and run.when("ended", place) == run.when("raised", place) == inf
        ]

    async def _inspect(self) -> None:
        """Reads the results of stories and failed sagas, and the state of each key."""
        places = self._places
        for id, run in {run.invocation: run for run in self._world.runs.values()}.items():
            if run.place in places.roots or any(event == "undoing" for event, _ in run.notes):
                await self._await_result(run.place, id)
        writers = (each.handler for each in places.sites.values() if type(each.node) is t.Change)
        for key, place in {key_of(places.calls[each], each): each for each in writers}.items():
            instance = self._services.classes[places.calls[place].target](key)
            with self._request("read", place) as request:
                request.response = await self._client.call(instance.read)

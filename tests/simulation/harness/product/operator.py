"""The operator, who also acts as every client: performs actions, and records the responses."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import quote

from tests.simulation.harness.product import scenario as s
from tests.simulation.harness.product.admin import call_admin, list_invocations
from tests.simulation.harness.product.backend import Backend
from tests.simulation.harness.product.call_tree import CallTree
from tests.simulation.harness.product.ledger import Event, Kind, Record
from tests.simulation.harness.product.program import (
    SCHEDULE,
    SECRET,
    Release,
    World,
    key_of,
    program_for,
    signal_name,
)
from tests.simulation.harness.product.stored_rows import tables_containing

from perdure import SendsRefused, Started, TerminalError, Unreachable

QUESTIONS = (Kind.ASKED, Kind.AWAITS_SIGNAL, Kind.AWAITS_PROMISE)
_SERVICES = {"object": "Thing", "workflow": "Flow"}  # of the targets outside ``Jobs``
_ADMIN_PATHS = {  # of the verbs for which the client has no method
    "start": "/perdure/invocations/{}/start",
    "purge-journal": "/invocations/{}/purge-journal",
}


class Operator:
    """Uses the system through a real client and the admin API."""

    def __init__(self, scenario: s.Scenario, backend: Backend, world: World) -> None:
        self.backend, self.world, self.ledger = backend, world, world.ledger
        self.tree = CallTree(scenario)
        self._setup, self._release, self._version = scenario.setup, Release(), 0
        self._program = program_for(self._setup, self._release)
        self.named_hosts = {site.call.host for site in self.tree.sites} - {None}
        self._host: s.Host | None = "main" if self.named_hosts else None

    async def install(self) -> None:
        """Starts the system with the first release."""
        await self.backend.start(self._program.make_app(self._host))
        self.client = self.backend.client(self._program.codec)
        if any(isinstance(action, s.Deploy) for action in self.tree.scenario.actions):
            # The backend chooses the first version, so only this makes the current one known.
            await self.backend.deploy(self._program.make_app(self._host), str(self._version))
        if seconds := self._setup.late_host_leaves_at:
            await self.backend.add_temporary_worker(self._program.make_app("late"), seconds)
        if self._setup.has_hook:
            hook = {"to": "service://Jobs/on_failure", "events": ["failed"]}
            await self.admin("PUT", "/perdure/hooks/failures", hook)

    async def connect_late_host(self) -> None:
        await self.backend.add_worker(self._program.make_app("late"))

    # --- Requests ---------------------------------------------------------------------------------

    @contextmanager
    def request(self, token: int = 0) -> Iterator[None]:
        """Records how a block of requests ends. An operator may well ask at the wrong moment."""
        try:
            yield
        except Unreachable as error:
            self.ledger.record(Kind.NO_RESPONSE, token, detail=str(error))
        except TerminalError as error:
            self.ledger.record(Kind.REJECTED, token, detail=(error.code, str(error)))
        else:
            self.ledger.record(Kind.SERVED, token)

    async def admin(self, method: str, path: str, body: Any = None) -> Any:
        return await call_admin(self.backend, method, path, body)

    def handle(self, invocation_id: str) -> Started[Any]:
        return self.client.invocation(self._program.handlers["plain"], invocation_id)

    async def list_all(self) -> dict[str, Record]:
        return await list_invocations(self.backend, self.ledger.origin_ms)

    # --- Actions ----------------------------------------------------------------------------------

    async def perform_for_system(self, action: s.Action) -> None:
        """Performs an action that concerns the whole system."""
        with self.request():
            match action:
                case s.Deploy():
                    await self._deploy(action)
                case s.Outage(seconds, is_busy):
                    self.ledger.record(Kind.OUTAGE)
                    interrupt = (
                        self.backend.occupy_workers if is_busy else self.backend.stop_workers
                    )
                    await interrupt(seconds)
                case s.Backfill(runs, is_forced):
                    period = {
                        "from": "2010-01-01T00:00:00Z",
                        "to": f"{2010 + runs}-01-01T00:00:00Z",
                    }
                    path = f"/perdure/schedules/{quote(SCHEDULE, safe='')}/backfill"
                    response = await self.admin("POST", path, {**period, "force": is_forced})
                    self.ledger.record(Kind.BACKFILLED, detail=len(response["runs"]))
                    await self.admin("POST", path, period)
                case s.Disrupt():
                    self.ledger.record(Kind.DISRUPTING)
                    await self.backend.disrupt()
                case _:
                    raise AssertionError(f"{action} belongs in a story")

    async def pause_service(self, action: s.PauseService) -> None:
        service = _SERVICES.get(action.target, "Jobs")
        is_whole = action.is_whole or action.target not in self._program.handlers
        name = service if is_whole else f"{service}/{action.target}"
        path = f"/perdure/services/{name.replace('/', '/handlers/')}"
        with self.request():
            self.ledger.record(Kind.PAUSING_SERVICE, detail=name)
            await self.admin("POST", f"{path}/pause")
            self.ledger.record(Kind.SERVICE_PAUSED, detail=name)
        await asyncio.sleep(action.seconds)
        with self.request():
            self.ledger.record(Kind.RESUMING_SERVICE)
            await self.admin("POST", f"{path}/resume")

    async def resume_services(self) -> None:
        """Ends the pauses that remain because a fault has interrupted a request."""
        names = {event.detail.partition("/")[0] for event in self.ledger.find(Kind.PAUSING_SERVICE)}
        while names and self.ledger.find(Kind.NO_RESPONSE, Kind.REJECTED, token=0):
            await asyncio.sleep(1)
            with suppress(Unreachable):
                await self.admin("POST", f"/perdure/services/{min(names)}/resume")
                names.remove(min(names))

    async def perform(self, action: s.Action, story: s.Story) -> None:
        """Performs an action of a story."""
        with self.request(story.call.token):
            match action:
                case s.Start(copies, True) if story.call.target != "workflow":
                    await self._send_many(story, copies)
                case s.Start(copies):
                    await asyncio.gather(*(self._send(story) for _ in range(copies)))
                case s.Manage(verb, call):
                    await self._manage(verb, call)
                case s.Bulk(verb):
                    self.ledger.record(Kind.BULK, story.call.token, detail=verb)
                    await getattr(self.client.list(labels={"tenant": story.tenant}), verb)()
                case s.Rerun(call, from_step, after_fix, interrupt):
                    if after_fix:
                        self.world.fixed_tenants.add(story.tenant)
                    if invocation_id := self._latest_invocation(call):
                        await self._rerun(call, invocation_id, from_step, interrupt)
                case s.Answer(in_bulk):
                    for question in self.ledger.find(*QUESTIONS):
                        if self.tree.site_of(question.token).story is story:
                            await self.answer(question, in_bulk=in_bulk)
                case s.Approve(call):
                    await self._approve(key_of(call), story)
                case s.Erase(by_key):
                    await self._erase(story, by_key and story.call.target in s.KEYED)
                case _:
                    raise AssertionError(f"{action} doesn't belong in a story")

    def _latest_invocation(self, token: int) -> str | None:
        events = self.ledger.find(Kind.ACCEPTED, Kind.SENT, Kind.RERUN, Kind.ENTERED, token=token)
        return next(reversed(dict.fromkeys(event.invocation for event in events)), None)

    async def _send(self, story: s.Story) -> None:
        token = story.call.token
        target, options, argument = self._program.prepare(story.call, story.tenant)
        with self.request(token):
            self.ledger.record(Kind.SENDING, token)
            started = await self.client.using(**options).send(target, argument)
            await self._confirm(token, started.id)

    async def _send_many(self, story: s.Story, copies: int) -> None:
        token = story.call.token
        target, options, argument = self._program.prepare(story.call, story.tenant)
        for _ in range(copies):
            self.ledger.record(Kind.SENDING, token)
        # The copies share the story's idempotency key, as they would in single sends.
        shared = options.pop("idempotency_key", None)
        key = None if shared is None else lambda _: shared
        try:
            call = self.client.using(**options)
            handles = await call.send_many(target, [argument] * copies, key=key)
            ids: Sequence[str | None] = [started.id for started in handles]
        except SendsRefused as refusal:
            ids = refusal.ids
            for error in refusal.errors.values():
                self.ledger.record(Kind.REJECTED, token, detail=(error.code, str(error)))
        await asyncio.gather(*(self._confirm(token, id) for id in ids if id is not None))

    async def _confirm(self, token: int, invocation_id: str) -> None:
        self.ledger.record(Kind.ACCEPTED, token, invocation_id)
        try:
            await self.handle(invocation_id).status()
        except TerminalError as error:
            self.ledger.record(Kind.LOOKED_UP, token, invocation_id, error.code != 404)
        else:
            self.ledger.record(Kind.LOOKED_UP, token, invocation_id, True)

    async def _manage(self, verb: str, token: int) -> None:
        if invocation_id := self._latest_invocation(token):
            self.ledger.record(Kind.MANAGING, token, invocation_id, verb)
            if verb in _ADMIN_PATHS:
                await self.admin("PATCH", _ADMIN_PATHS[verb].format(invocation_id))
            else:
                await getattr(self.handle(invocation_id), verb)()

    async def _rerun(self, token: int, id: str, from_step: str | None, interrupt: bool) -> None:
        requested = self.ledger.now()
        for verb in ("rerun", "interrupt") if interrupt else ("rerun",):
            self.ledger.record(Kind.MANAGING, token, id, verb)
        started = await self.handle(id).rerun(from_step=from_step, interrupt=interrupt)
        self.ledger.record(Kind.RERUN, token, started.id, requested)
        if from_step is not None:
            self.ledger.record(Kind.RERUN_FROM, token, started.id, from_step)

    async def answer(self, question: Event, *, in_bulk: bool = False) -> None:
        """Resolves the awakeable, signal or promise that a handler is waiting for."""
        story = self.tree.site_of(question.token).story
        secret, name = SECRET + story.tenant, signal_name(question.token)
        if question.kind is Kind.ASKED:
            await self.client.resolve(question.detail, secret)
        elif question.kind is Kind.AWAITS_PROMISE:
            await self._approve(question.detail, story)
        elif in_bulk:
            await self.client.list(labels={"tenant": story.tenant}).signal(name, secret)
        else:
            await self.handle(question.invocation).signal(name, secret)

    async def _approve(self, key: str, story: s.Story) -> None:
        approve = self._program.classes["workflow"](key).approve
        await self.client.using(labels={"tenant": story.tenant}).send(
            approve, SECRET + story.tenant
        )

    async def _erase(self, story: s.Story, by_key: bool) -> None:
        call = story.call
        self.ledger.record(Kind.ERASING, call.token, detail=by_key)
        if by_key:
            instance = self._program.classes[call.target](key_of(call.token))
            report = await self.client.erase(objects=[instance])
        else:
            report = await self.client.erase(labels={"tenant": story.tenant})
        await asyncio.sleep(1)  # for messages between partitions, and for followers
        tables = tables_containing(self.backend.stores(), story.tenant)
        self.ledger.record(Kind.ERASED, call.token, detail=(report, tables))

    async def _roll_back_after(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        with self.request():
            await self.admin("POST", "/perdure/rollback", {"version": str(self._version)})
        await asyncio.sleep(seconds)

    async def _deploy(self, action: s.Deploy) -> None:
        if action.bad_seconds:
            app, version = self._program.make_app(self._host), f"bad-{self._release.number}"
            await self.backend.run_beside(app, version, self._roll_back_after(action.bad_seconds))
        self._release = Release(self._release.number + 1, action.concurrency, action.pool)
        self._version += not action.keeps_version
        self._program = program_for(self._setup, self._release)
        self.ledger.record(Kind.DEPLOYING)
        await self.backend.deploy(self._program.make_app(self._host), str(self._version))
        self.ledger.record(Kind.DEPLOYED, detail=self._release)

"""Watches a deploy, and rolls it back if the server finds that the new version is failing."""

from collections import deque
from collections.abc import Collection
from datetime import datetime
from typing import Literal, cast

import click
import msgspec

from perdure.cli.admin_client import AdminClient, Document, rows_of
from perdure.cli.errors import AdminApiError
from perdure.cli.exit_codes import FAILED
from perdure.cli.options import duration
from perdure.cli.output import print_error, print_message
from perdure.cli.running.rollback import ROLLBACK, request_rollback, show_rollback
from perdure.core.clock import SystemClock, sleep
from perdure.core.durations import format_duration
from perdure.core.errors import NodeUnreachable, PerdureError, RollbackFailed

_POLL_S = 1.0
_SERVER_ERROR, _NOT_IMPLEMENTED = 500, 501
_CLOCK = SystemClock()
# It takes about ten seconds until a call that keeps retrying counts.
WATCH_MS_MIN = 15_000
# A version is down if it has had no responsive worker in this many of the latest polls.
_DOWN_POLLS, _RECENT_POLLS = 6, 9
# With this many running steps and no finished call, a version may be hanging.
_STUCK_STEPS_MIN = 5


class Watched(msgspec.Struct, omit_defaults=True):
    """The result of a watch. ``rollout`` and ``rollback`` hold responses from the admin API."""

    outcome: Literal["passed", "superseded", "rolled_back", "rollback_failed", "unknown"]
    rollout: Document | None = None
    rollback: Document | None = None
    error: str = ""

    @property
    def exit_code(self) -> int:
        return 0 if self.outcome in ("passed", "superseded") else FAILED


def watch_period(context: click.Context, parameter: click.Parameter, value: str | None) -> int:
    """A click callback that parses the duration of a watch, or returns 0 if there is none."""
    if (period_ms := duration(context, parameter, value)) is not None and period_ms < WATCH_MS_MIN:
        raise click.BadParameter(
            f"use at least {format_duration(WATCH_MS_MIN)}, or retrying calls go unnoticed"
        )
    return period_ms or 0


def check_can_roll_back(client: AdminClient) -> None:
    """Raises now, rather than in an emergency, if the server or the key rules out a rollback."""
    client.get(ROLLBACK)


class DeployWatch:
    """Polls the server's verdict on a program's new versions.

    Args:
        program: The program to watch, or "" if there should be only one.
        deployments: What this process has just deployed. If given, the watch is about these alone,
            and ends when another deploy replaces them.
    """

    def __init__(
        self,
        client: AdminClient,
        program: str = "",
        deployments: Collection[str] = (),
    ) -> None:
        self._client = client
        self._program = program
        self._deployments = deployments
        self._has_polled = False
        self._workers = list[Document]()  # of the watched version, as of the last poll
        self._was_down = deque[bool](maxlen=_RECENT_POLLS)
        self._withdrawn = set[str]()  # as of the last poll

    def run(self, duration_ms: int) -> Watched:
        """Watches until the time is up or a version fails. The server may restart meanwhile."""
        print_message(f"Watching for {format_duration(duration_ms)}.")
        try:
            result = self._follow(_CLOCK.monotonic() + duration_ms / 1000)
        except KeyboardInterrupt:
            print_message("The new version keeps serving, and nothing will roll it back.")
            raise
        if result.outcome == "passed" and (steps := self._count_stuck_steps(result, duration_ms)):
            error = (
                f"no call has finished, and {steps} steps are still running. They may be hanging"
            )
            return Watched("unknown", result.rollout, error=error)
        return result

    def _follow(self, deadline: float) -> Watched:
        while True:
            try:
                result = self._poll()
            except (AdminApiError, PerdureError) as error:
                if not _is_temporary(error):
                    raise
                result = Watched("unknown", error=error.message)
            left_s = deadline - _CLOCK.monotonic()
            if left_s <= 0 or result.outcome not in ("passed", "unknown"):
                return result
            sleep(min(left_s, _POLL_S))

    def _count_stuck_steps(self, result: Watched, duration_ms: int) -> int:
        """Counts the running steps if no call has finished, and one step has lasted half the watch.

        They can't be told from steps that are meant to be slow, so they cause no rollback.
        """
        if result.rollout is None or cast(Document, result.rollout["now"])["calls"]:
            return 0
        steps = sum(cast(int, each.get("running_steps", 0)) for each in self._workers)
        oldest = (cast(Document, e["oldest_step"]) for e in self._workers if "oldest_step" in e)
        starts_s = (datetime.fromisoformat(str(each["since"])).timestamp() for each in oldest)
        is_slow = any(_CLOCK.now_ms() - 1000 * each > duration_ms / 2 for each in starts_s)
        return steps if is_slow and steps >= _STUCK_STEPS_MIN else 0

    def _poll(self) -> Watched:
        serving = self._client.get(ROLLBACK)
        document = self._client.get("/perdure/rollouts")
        rollouts = self._select(rows_of(document, "rollouts"))
        versions = [e for e in rows_of(serving, "versions") if self._is_watched(e, rollouts)]
        withdrawn = {str(each["deployment"]) for each in versions if each["is_withdrawn"]}
        if withdrawn - self._withdrawn and (self._deployments or self._has_polled):
            return Watched("rolled_back")
        self._withdrawn, self._has_polled = withdrawn, True
        current = self._find_current(versions, rows_of(serving, "nodes"))
        own = [e for e in rollouts if not e["program"] or (e["program"], e["version"]) in current]
        if failing := next((each for each in own if each["failing"]), None):
            print_error(_describe_failures(failing), None)
            return self._roll_back(str(failing["program"] or failing["deployment"]), failing)
        is_replaced = not current and _is_replaced(versions, rows_of(serving, "nodes"))
        if versions and not is_replaced and self._is_down(versions, current):
            print_error("the new version's workers are frozen, or keep crashing", None)
            return self._roll_back(str(versions[0]["program"]), next(iter(own), None))
        if not (document["is_complete"] and serving["is_complete"]):
            return Watched("unknown", error="some nodes didn't respond")
        if own or current:
            return Watched("passed", next(iter(own), None))
        if self._deployments and is_replaced:
            return Watched("superseded")
        return Watched("unknown", error="the program has no workers")

    def _select(self, rollouts: list[Document]) -> list[Document]:
        if self._deployments:
            return [each for each in rollouts if each["program"]]
        names = {str(each["program"] or each["deployment"]): None for each in rollouts}
        if len(names) > 1 and not self._program:
            raise click.UsageError(f"pass --program: the server runs {', '.join(sorted(names))}")
        return [e for e in rollouts if self._program in ("", e["program"] or e["deployment"])]

    def _is_watched(self, version: Document, rollouts: list[Document]) -> bool:
        if self._deployments:
            return version["deployment"] in self._deployments
        return any(each["program"] == version["program"] for each in rollouts)

    def _find_current(self, versions: list[Document], nodes: list[Document]) -> set[object]:
        """Returns the program and version of what has been deployed.

        An older version that still serves doesn't count, since the deploy may be its fix.
        """
        connected = {id for node in nodes for id in cast(list[str], node["connected"])}
        present = [each for each in versions if each["deployment"] in connected]
        if not self._deployments:
            serving = {id for node in nodes for id in cast(Document, node["serving"]).values()}
            present = [each for each in present if each["is_preferred"]] or [
                each for each in present if each["deployment"] in serving
            ]
        return {(each["program"], each["version"]) for each in present}

    def _is_down(self, versions: list[Document], current: set[object]) -> bool:
        """Returns whether the workers have mostly been unable to run calls, which fails none.

        Having no workers counts only after a reload. Other deploys may stop the old ones first.
        """
        ids = {e["deployment"] for e in versions if (e["program"], e["version"]) in current}
        workers = rows_of(self._client.get("/perdure/workers"), "workers")
        self._workers = [each for each in workers if each["deployment"] in ids]
        is_up = any(each["is_responsive"] for each in self._workers)
        self._was_down.append(not is_up and bool(self._workers or self._deployments))
        return sum(self._was_down) >= _DOWN_POLLS

    def _roll_back(self, program: str, rollout: Document | None) -> Watched:
        try:
            result = request_rollback(self._client, program, "")
        except (AdminApiError, PerdureError) as error:
            return Watched("rollback_failed", rollout, error=error.message)
        return Watched("rolled_back", rollout, result)


def show_watched(watched: Watched) -> None:
    match watched.outcome:
        case "passed":
            now = cast(Document, (watched.rollout or {}).get("now", {}))
            calls = cast(int, now.get("calls", 0))
            print_message(
                f"The new version isn't failing: {now['troubled']} of {calls} calls failed or "
                "kept retrying."
                if calls
                else "No call has finished on the new version, so there was nothing to judge."
            )
        case "superseded":
            print_message("Stopped watching, because another deploy has replaced this one.")
        case "rolled_back" if watched.rollback is not None:
            show_rollback(watched.rollback)
        case "rolled_back":
            print_error("the new version has been rolled back by someone else", None)
        case "rollback_failed":
            print_error(f"it wasn't rolled back: {watched.error}", RollbackFailed.code)
        case "unknown":
            print_error(f"the new version couldn't be judged: {watched.error}", None)


def _is_replaced(versions: list[Document], nodes: list[Document]) -> bool:
    """Returns whether other code serves the services of ``versions``, which have no workers."""
    served = {name for node in nodes for name in cast(Document, node["serving"])}
    return any(served.intersection(cast(list[str], each["services"])) for each in versions)


def _is_temporary(error: AdminApiError | PerdureError) -> bool:
    if isinstance(error, AdminApiError):
        return error.status >= _SERVER_ERROR and error.status != _NOT_IMPLEMENTED
    return isinstance(error, NodeUnreachable)


def _describe_failures(rollout: Document) -> str:
    def rate(handler: Document, side: str) -> str:
        return "{troubled} of {calls}".format(**cast(Document, handler[side]))

    handlers = "; ".join(
        f"{each['handler']} in {rate(each, 'now')} calls, against {rate(each, 'before')} before"
        for each in rows_of(rollout, "failing")
    )
    return f"version {rollout['version']} is failing: {handlers}"

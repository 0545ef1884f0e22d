"""Watches a deploy, and rolls it back if the server finds that the new version is failing."""

from collections.abc import Collection
from typing import Literal, cast

import click
import msgspec

from perdure.cli.admin_client import AdminClient, Document, rows_of
from perdure.cli.errors import AdminApiError
from perdure.cli.exit_codes import FAILED
from perdure.cli.output import print_error, print_message
from perdure.cli.running.rollback import ROLLBACK, request_rollback, show_rollback
from perdure.core.clock import SystemClock, sleep
from perdure.core.durations import format_duration
from perdure.core.errors import NodeUnreachable, PerdureError, RollbackFailed

_POLL_S = 1.0
_SERVER_ERROR, _NOT_IMPLEMENTED = 500, 501
_CLOCK = SystemClock()


class Watched(msgspec.Struct, omit_defaults=True):
    """How a watch has ended. The documents are those of the admin API."""

    outcome: Literal["passed", "superseded", "rolled_back", "rollback_failed", "unknown"]
    rollout: Document | None = None
    rollback: Document | None = None
    error: str = ""

    @property
    def exit_code(self) -> int:
        return 0 if self.outcome in ("passed", "superseded") else FAILED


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
        self._withdrawn = set[str]()  # as of the last poll

    def run(self, duration_ms: int) -> Watched:
        """Watches until the time is up or a version fails. The server may restart meanwhile."""
        print_message(f"Watching for {format_duration(duration_ms)}.")
        deadline = _CLOCK.monotonic() + duration_ms / 1000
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
            return self._roll_back(failing)
        if not (document["is_complete"] and serving["is_complete"]):
            return Watched("unknown", error="some nodes didn't respond")
        if own or current:
            return Watched("passed", next(iter(own), None))
        if self._deployments and _is_replaced(versions, rows_of(serving, "nodes")):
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

    def _roll_back(self, rollout: Document) -> Watched:
        print_error(_describe_failures(rollout), None)
        if rollout["previous"] is None:
            return Watched("rollback_failed", rollout, error="there is no version to return to")
        try:
            result = request_rollback(self._client, "", str(rollout["previous"]))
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
                else "The new version has had no calls, so there was nothing to judge."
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

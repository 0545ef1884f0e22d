"""The worker's side of the background check: passes the nodes' items to a separate process."""

import asyncio

from perdure.core import limits
from perdure.core.timer import Timer
from perdure.proto.check import Finding, Item, Survey
from perdure.proto.check_exchange import ABORTED, CheckReply, CheckRequest, unchecked
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.serving.inspection.description import describe_program, list_handlers
from perdure.sdk.serving.inspection.messages import CheckSetup
from perdure.sdk.serving.inspection.process import ProcessDied, ReplayProcess, describe_codec

# A request returns early after this long, so that the node can pace the work.
_TURN_S = 0.05
# How long a request waits for the import. The node then asks again.
_IMPORT_WAIT_S = 5
# A process is killed if no node has used it for this long.
_IDLE_S = 30


class CheckProcesses:
    """Keeps one process for the worker's own code, and one for the latest trial of new code."""

    def __init__(self, app: BaseApp) -> None:
        self._own, self._on_disk = _CheckProcess(app), _CheckProcess(app)

    async def check(self, request: CheckRequest) -> CheckReply:
        """Checks the first items of a request, or none while the program is being imported.

        Raises:
            OSError: The process can't be started.
        """
        return await (self._on_disk if request.trial else self._own).check(request)

    def close(self) -> None:
        self._own.close()
        self._on_disk.close()


class _CheckProcess:
    """A process that is started on demand, and that serves one request at a time."""

    def __init__(self, app: BaseApp) -> None:
        self._app = app
        self._process: ReplayProcess | None = None
        self._trial = ""
        self._import_deadline = 0.0
        self._lock = asyncio.Lock()
        self._expiry = Timer()

    async def check(self, request: CheckRequest) -> CheckReply:
        async with self._lock:
            self._expiry.cancel()
            process = self._open(request.trial)
            try:
                await asyncio.wait([process.loading], timeout=_IMPORT_WAIT_S)
                if not process.loading.done():
                    if asyncio.get_running_loop().time() > self._import_deadline:
                        return CheckReply(refusal="importing the program timed out")
                    return CheckReply(is_importing=True)
                if (problem := process.loading.result()) is not None:
                    return CheckReply(refusal=problem)
                if request.survey is not None:
                    return await self._review(process, request.survey)
                return await self._check_items(process, request.items)
            finally:
                if self._process is not None:
                    self._expiry.start(_IDLE_S, self.close)

    def close(self) -> None:
        self._expiry.cancel()
        if self._process is not None:
            self._process.kill()
            self._process = None

    def _open(self, trial: str) -> ReplayProcess:
        if self._process is None or trial != self._trial:
            self.close()
            app = self._app
            on_disk = app._origin.program if trial else ""
            setup = CheckSetup(
                describe_program(app), list_handlers(app), describe_codec(app), on_disk
            )
            self._process = ReplayProcess(app, "check_child", setup, is_new_code=bool(trial))
            self._trial = trial
            self._import_deadline = (
                asyncio.get_running_loop().time() + limits.CHECK_IMPORT_MS / 1000
            )
        return self._process

    async def _review(self, process: ReplayProcess, survey: Survey) -> CheckReply:
        try:
            async with asyncio.timeout(limits.CHECK_REPLAY_MS / 1000):
                findings, cpu_s = await process.request(survey)
        except (TimeoutError, ProcessDied) as error:
            self.close()
            return CheckReply(refusal=str(error) or "its process stopped responding")
        return CheckReply(survey_findings=findings, cpu_s=cpu_s)

    async def _check_items(self, process: ReplayProcess, items: list[Item]) -> CheckReply:
        loop, seconds = asyncio.get_running_loop(), limits.CHECK_REPLAY_MS / 1000
        started, findings, cpu_s = loop.time(), list[Finding | None](), 0.0
        for item in items:
            try:
                async with asyncio.timeout(seconds):
                    finding, item_s = await process.request(item)
            except (TimeoutError, ProcessDied) as error:
                self.close()
                reason = str(error) or f"the replay didn't finish within {seconds:g} seconds"
                findings.append(unchecked(item, ABORTED, reason))
                return CheckReply(findings=findings, cpu_s=min(loop.time() - started, seconds))
            findings.append(finding)
            cpu_s += item_s
            if loop.time() - started > _TURN_S:
                break
        return CheckReply(findings=findings, cpu_s=cpu_s)

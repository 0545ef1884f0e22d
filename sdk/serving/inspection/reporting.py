"""Turns a halted replay into an ``InspectionReport``."""

from perdure.proto.inspection import CodeLocation, InspectedStack, InspectionReport
from perdure.sdk.serving.app import App
from perdure.sdk.serving.inspection.halting import CannotReplay, Halted, replay_and_halt
from perdure.sdk.serving.replay import Recording


async def inspect_recording(
    app: App, recording: Recording, first: int = 0, limit: int = 100
) -> InspectionReport:
    """Replays a journal, and reports on the entries from ``first`` to ``first + limit``."""

    def report(halted: Halted) -> InspectionReport:
        stacks = tuple(
            InspectedStack(
                kind=stack.kind,
                title=stack.title,
                frames=tuple(
                    CodeLocation(file=f.f_code.co_filename, line=line, function=f.f_code.co_name)
                    for f, line in stack.frames
                ),
            )
            for stack in halted.stacks
        )
        return InspectionReport(commands=(), stacks=stacks)

    try:
        return await replay_and_halt(app, recording, report)
    except CannotReplay as error:
        return InspectionReport(commands=(), stacks=(), warnings=(str(error),))

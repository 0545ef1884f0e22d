"""Stops steps that are called in a thread that a handler has started or given work to.

Only the handler's own thread can add to the journal. In any other thread, a step runs as a plain
function, and therefore runs again in every replay.
"""

from perdure.sdk import strict_mode
from perdure.sdk.errors import OutsideStep, SideEffect
from perdure.sdk.runtime.delegations import find_delegation
from perdure.sdk.steps.current_step import running_step, stand_in


def check_not_delegated(step: str, *, is_at_most_once: bool) -> None:
    """Pauses the invocation if a step is about to run unrecorded on behalf of its handler.

    Raises:
        OutsideStep: The step mustn't run. The handler's attempt ends too, because it may never look
            at the thread's result. An at-most-once step raises even if there is no attempt to end.
    """
    delegation = find_delegation()
    if delegation is None or running_step.get() or stand_in.get():
        return  # a step may call other steps directly
    text = (
        f"{delegation.location} runs step {step} in another thread, where it isn't recorded, so "
        "every replay runs it again. Call the step in the handler itself. To run steps "
        f"concurrently, use `{step}.start(...)` with `perdure.sync`, or `asyncio.gather`"
    )
    loop = delegation.loop()
    attempt = loop.attempt if loop is not None else None
    if attempt is not None and (strict_mode.is_enabled or attempt.loop.is_guarded):
        attempt.fault = attempt.loop.refusal = OutsideStep(text)
        raise OutsideStep(text)
    # As with any stop, a line that the journal is already past isn't refused.
    if attempt is not None and not attempt.is_over and attempt.journal.peek() is None:
        attempt.fault = SideEffect(text)
        raise OutsideStep(text)
    if is_at_most_once:
        raise OutsideStep(text)

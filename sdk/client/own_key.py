"""Stops a step whose send would be lost, because it has joined the step's own invocation.

A send with the invocation's own input loses nothing. A job makes one if it fires the hook that
enqueues it, and would loop forever if that send ran afterwards.
"""

from typing import Any

from perdure.sdk.api.handlers import Handler
from perdure.sdk.errors import NeedsCorrection
from perdure.sdk.serialization.input_digests import digest_input
from perdure.sdk.steps.current_step import CurrentStep

ADVICE = "To run the handler again afterwards, send the call from the handler itself"


def is_new_work(
    step: CurrentStep, handler: Handler[..., Any], body: bytes, *, is_delayed: bool
) -> bool:
    """Returns whether a send asks for anything that the step's invocation isn't already doing."""
    return is_delayed or digest_input(handler.signature, body) != step._input_digest


def refuse(step: CurrentStep) -> NeedsCorrection:
    return NeedsCorrection(
        f"step {step.name} sent a call with its own invocation's key, which starts nothing, "
        f"although the call has another input or a delay. {ADVICE}"
    )

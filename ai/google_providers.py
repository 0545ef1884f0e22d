"""Deterministic ID and time providers for Google's Agent Development Kit (ADK).

ADK stores its providers in context variables, so they are scoped to one invocation. Inside a step,
the same providers return random IDs and the real time.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from uuid import UUID

from google.adk.platform.time import set_time_provider
from google.adk.platform.uuid import set_id_provider

from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.sdk.api.context import get_rng, now, uuid4
from perdure.sdk.runtime.handler_attempt import current, is_in_handler

_clock, _entropy = SystemClock(), SystemEntropy()
_run_clock = ContextVar[Callable[[], float] | None]("run_clock", default=None)


def install_providers() -> None:
    """Makes ADK generate deterministic IDs and timestamps until the handler ends.

    Outside a handler, this does nothing.
    """
    if is_in_handler():
        set_time_provider(_get_time)
        set_id_provider(_make_id)


@contextmanager
def agent_run() -> Iterator[None]:
    """Gives ADK a deterministic clock for the duration of one agent run.

    Only the start time is recorded in the journal. After that, the clock advances with the
    handler's event loop, so event timestamps don't each need a journal entry.
    """
    if not is_in_handler():
        yield
        return
    install_providers()
    loop, outer = current().loop, _run_clock.get()
    began = now().timestamp() - loop.time()
    _run_clock.set(lambda: began + loop.time())
    try:
        yield
    finally:
        # `reset(token)` would fail if the generator were closed in another context.
        _run_clock.set(outer)


def _get_time() -> float:
    if is_in_handler():
        found = (_run_clock.get() or current().read_clock)()
        # Journals written by release 0.5.0 record no timestamps outside of agent runs.
        if found is not None:
            return found
    return _clock.now_ms() / 1000


def _make_id() -> str:
    if not is_in_handler():
        return str(UUID(int=_entropy.bits(128), version=4))
    if _run_clock.get() is not None:
        return str(uuid4())
    # A separate sequence, so that `uuid4` returns the same values as under release 0.5.0.
    random = get_rng(current(), "adk")
    return str(UUID(int=random.getrandbits(128), version=4))

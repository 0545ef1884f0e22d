"""Types for the ``durable`` and ``durable_async`` pytest fixtures. See docs/python/testing.md."""

from perdure.embed.testing.async_durable import AsyncDurable
from perdure.embed.testing.durable import Durable
from perdure.embed.testing.errors import ReplayDiffers, Stuck
from perdure.embed.testing.runs import Run
from perdure.embed.testing.stubs import Stub
from perdure.sdk.steps.step_process import real_processes

__all__ = ["AsyncDurable", "Durable", "ReplayDiffers", "Run", "Stub", "Stuck", "real_processes"]

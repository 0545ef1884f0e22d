"""Per-tenant rate limits on model requests and tokens, shared by all agents.

    pip install '.[server,pydantic-ai]'
    perdure dev examples/python/spending.py
    perdure limits set '@requests/*' --rate 60/1m
    perdure limits set '@tokens/*' --rate 100/1m                # 100,000 tokens, 1,000 per slot
    curl localhost:8080/Desk/answer --json '{"tenant": "acme", "question": "Why?"}'

A request that exceeds a limit is queued without affecting other tenants. Use ``perdure limits show
@tokens`` to see the queues. To use a real model, set ``MODEL`` and its API key as in chat.py.
"""

import os

from pydantic_ai import Agent, RunContext
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.messages import ModelResponse
from pydantic_ai.models import ModelRequestContext
from pydantic_ai.models.test import TestModel

from perdure import Service
from perdure.ai.pydantic_ai import Durable

TOKENS = 1_000  # tokens per slot in the pool
MODEL = os.environ.get("MODEL") or TestModel(custom_output_text="Because.")

limits = Service("perdure.Limits", elsewhere=True)
desk = Service("Desk")


@limits.handler
async def take(pool: str) -> None:
    """Returns as soon as the pool's rate limit allows another call."""


class Budget(AbstractCapability[str]):
    """Counts an agent's requests against the limits of the tenant in ``deps``."""

    async def before_model_request(
        self, ctx: RunContext[str], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        await take(f"@requests/{ctx.deps}")
        await take(f"@tokens/{ctx.deps}")
        return request_context

    async def after_model_request(
        self, ctx: RunContext[str], *, request_context: ModelRequestContext, response: ModelResponse
    ) -> ModelResponse:
        """Charges for the tokens that the response used. This delays only the next request."""
        for _ in range(response.usage.total_tokens // TOKENS):
            take.send(f"@tokens/{ctx.deps}")
        return response


support = Agent(MODEL, name="support", deps_type=str, capabilities=[Budget(), Durable()])
sales = Agent(MODEL, name="sales", deps_type=str, capabilities=[Budget(), Durable()])


@desk.handler
async def answer(tenant: str, question: str) -> str:
    return (await support.run(question, deps=tenant)).output


@desk.handler
async def offer(tenant: str, wish: str) -> str:
    return (await sales.run(wish, deps=tenant)).output

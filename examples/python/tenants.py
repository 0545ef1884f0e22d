"""A per-tenant concurrency limit on model calls: ``perdure dev examples/python/tenants.py``.

perdure limits set '@model/*' --concurrency 5
curl localhost:8080/Assistant/answer --json '{"tenant": "acme", "question": "Why?"}'
"""

from perdure import Service, step

model = Service("Model")
assistant = Service("Assistant")


@step
async def ask_model(prompt: str) -> str:
    """A real application would call the model's API here."""
    return f"{prompt} Because."


@model.handler(pools="@model/{input:/tenant}")
async def complete(tenant: str, prompt: str) -> str:
    """Calls the model in the tenant's pool, so that a busy tenant doesn't delay the others."""
    return await ask_model(prompt)


@assistant.handler
async def answer(tenant: str, question: str) -> str:
    return await complete(tenant, question)

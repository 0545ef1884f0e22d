"""Fan-out to many concurrent calls: ``perdure dev examples/python/fan_out.py``.

curl localhost:8080/Survey/count_words --json '["some text", "another one"]'
"""

import asyncio
from collections import Counter

from perdure import Service, step

survey = Service("Survey")


@step
def read_words(text: str) -> list[str]:
    """A real step might fetch a page or call a model. Synchronous steps run in threads."""
    return text.lower().split()


@survey.handler
async def count(text: str) -> dict[str, int]:
    """Processes one part. Each part is a separate invocation that can run on any machine."""
    return Counter(await read_words(text))


@survey.handler
async def count_words(texts: list[str]) -> dict[str, int]:
    """Starts all parts concurrently, and suspends until they have all finished."""
    total = Counter[str]()
    for part in await asyncio.gather(*(count(text) for text in texts)):
        total.update(part)
    return total

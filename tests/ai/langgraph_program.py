"""The program for which release 0.8.0 recorded the journals in ``journals/langgraph-0.8.0``.

Each part takes different steps in a new invocation.
"""

import asyncio

from langchain.agents import create_agent
from langchain_core.output_parsers import StrOutputParser
from langchain_openai import ChatOpenAI
from pydantic import BaseModel
from tests.integrations.differential.provider import script, structured

from perdure import Service, step
from perdure.ai.langgraph import DurableModel


class Review(BaseModel):
    rating: int


@step
async def show(text: str) -> str:
    return text


def make_service(url):
    profile = {"structured_output": True}
    inner = ChatOpenAI(model="custom", profile=profile, base_url=url, api_key="test")
    model, service = DurableModel(model=inner), Service("Reviews", elsewhere=True)
    agent = create_agent(model, response_format=Review)
    parsed = model.with_structured_output(Review)
    raw = model.with_structured_output(Review, include_raw=True)

    @service.handler
    async def rate() -> list[int]:
        prompt = script(structured(rating=4))
        state, review, output = await asyncio.gather(
            agent.ainvoke({"messages": [prompt]}), parsed.ainvoke(prompt), raw.ainvoke(prompt)
        )
        async for event in (model | StrOutputParser()).astream_events(script("Rather good.")):
            await show(f"{event['event']} {event['name']}")
        return [each.rating for each in (state["structured_response"], review, output["parsed"])]

    return service

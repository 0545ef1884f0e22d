"""Serves a session object and an agent. ``PORT`` is the port on 127.0.0.1.

They have a process of their own, because LangGraph is slow to import and no other SDK has them.
"""

import asyncio
import os
from typing import Any

import restate
from hypercorn.asyncio import serve
from hypercorn.config import Config
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from restate import sessions
from restate.agents import langgraph, tool

notes = sessions.SessionObject("Notes", migrations=["CREATE TABLE notes (text TEXT NOT NULL)"])


@notes.handler
async def add(ctx: sessions.SessionContext, text: str) -> None:
    await ctx.db.execute("INSERT INTO notes (text) VALUES (?)", [text])


@notes.view
async def read(ctx: sessions.ViewContext) -> list[str]:
    return [str(row["text"]) for row in await ctx.db.query("SELECT text FROM notes ORDER BY rowid")]


class Forecaster(BaseChatModel):
    """Looks up the weather in the latest city, and then lists the conversation's forecasts."""

    @property
    def _llm_type(self) -> str:
        return "forecaster"

    def bind_tools(self, tools: Any, **options: Any) -> "Forecaster":
        return self

    def _generate(self, messages: list[BaseMessage], *args: Any, **options: Any) -> ChatResult:
        if isinstance(messages[-1], HumanMessage):
            city = messages[-1].text
            call = {"name": "get_weather", "args": {"city": city}, "id": f"call-{len(messages)}"}
            reply = AIMessage("", tool_calls=[call])
        else:
            forecasts = (each.text for each in messages if isinstance(each, ToolMessage))
            reply = AIMessage(", ".join(forecasts))
        return ChatResult(generations=[ChatGeneration(message=reply)])


@tool
async def get_weather(city: str) -> str:
    """Returns the weather in a city."""
    return f"sunny in {city}"


def main() -> None:
    assistant = langgraph.agent("Assistant", model=Forecaster(), tools=[get_weather])
    config = Config()
    config.bind = [f"127.0.0.1:{os.environ['PORT']}"]
    asyncio.run(serve(restate.app([notes, assistant]), config))


if __name__ == "__main__":
    main()

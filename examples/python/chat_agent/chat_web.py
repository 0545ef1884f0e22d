"""The web application, which serves the page and its API: ``uvicorn chat_web:app``."""

import os
from pathlib import Path
from typing import Annotated, Any

from agent import Chat, Turn, as_json
from fastapi import Body, FastAPI, Request, Response
from fastapi.responses import JSONResponse
from fastapi.staticfiles import StaticFiles
from pydantic_ai.ui.vercel_ai import VercelAIAdapter

import perdure
from perdure import Client, TerminalError, Unreachable

SERVER = os.environ.get("PERDURE_INGRESS_URL", "http://localhost:8080")
STREAMS = os.environ.get("STREAMS_URL", SERVER)  # where browsers reach the server's streams

app = FastAPI(lifespan=perdure.lifespan)  # this process also runs the handlers
client = Client(SERVER)


@app.get("/api/chat/{id}")
async def read(id: str) -> dict[str, Any]:
    """Returns the conversation: all questions, and the answers that are complete."""
    turns = await client.call(Chat(id).read)
    messages = [message for turn in turns for message in show(turn)]
    return {"messages": messages, "isAnswering": any(turn.is_open for turn in turns)}


def show(turn: Turn) -> list[dict[str, Any]]:
    """Returns a question and, if it is finished, its answer in the AI SDK's message format."""
    question, *answers = map(as_json, VercelAIAdapter.dump_messages(turn.messages, sdk_version=6))
    messages = [question | {"id": turn.id}]
    if not turn.is_open:
        parts = [part for message in answers for part in message["parts"]]
        unfinished = [{"type": "text", "text": "This answer wasn't finished."}]
        id = turn.messages[0].run_id or turn.answer  # the same id as in its stream
        messages.append({"id": id, "role": "assistant", "parts": parts or unfinished})
    return messages


@app.post("/api/chat")
async def ask(
    id: Annotated[str, Body()], messages: Annotated[list[dict[str, Any]], Body()]
) -> Response:
    """Accepts the latest message. The page then streams the answer."""
    message = messages[-1]
    text = "".join(part.get("text", "") for part in message["parts"])
    return address(await client.call(Chat(id).ask, message["id"], text))


@app.get("/api/chat/{id}/stream")
async def follow(id: str) -> Response:
    """Returns the stream URL of the answer that is in progress."""
    turns = await client.call(Chat(id).read)
    answer = next((turn.answer for turn in turns if turn.is_open), None)
    return Response(status_code=204) if answer is None else address(answer)


def address(answer: str) -> Response:
    return JSONResponse({"streamUrl": f"{STREAMS}/perdure/streams/{answer}"})


@app.post("/api/approvals/{id}")
async def decide(id: str, is_approved: Annotated[bool, Body()]) -> None:
    await client.resolve(id, is_approved)


@app.exception_handler(TerminalError)
async def refuse(_: Request, error: TerminalError) -> Response:
    return Response(str(error), error.code)


@app.exception_handler(Unreachable)
async def ask_again(_: Request, error: Unreachable) -> Response:
    return Response(str(error), 503)


app.mount("/", StaticFiles(directory=Path(__file__).with_name("page"), html=True))

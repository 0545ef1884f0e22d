"""The web application, which accepts orders and shows their progress: ``uvicorn web:app``."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

import bank
from database import Order, sessions
from fastapi import Body, FastAPI, Header, HTTPException, Request
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse
from purchases import NewOrder, Purchase, Status

from perdure import Client, TerminalError

client = Client(os.environ.get("PERDURE_INGRESS_URL", "http://localhost:8080"))


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    yield
    await client.close()


app = FastAPI(lifespan=lifespan)
app.include_router(bank.router)  # a fake payment provider


@app.exception_handler(TerminalError)
async def refuse(_: Request, error: TerminalError) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, error.code)


@app.get("/")
async def show_page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.put("/orders/{id}", status_code=202)
async def place(id: str, order: NewOrder) -> str:
    """Starts the purchase, unless it has already started. Returns the name of its stream."""
    return (await client.send(Purchase(id).run, order)).id


@app.get("/orders/{id}")
async def look(id: str) -> Status:
    return (await find(id)).status


@app.post("/orders/{id}/approval")
async def approve(id: str, is_approved: Annotated[bool, Body()]) -> None:
    if (await find(id)).status != "needs approval":
        raise HTTPException(409, f"order {id} needs no approval")
    await client.call(Purchase(id).approve, is_approved)


@app.get("/orders/{id}/progress/{stream}")
async def follow(
    id: str, stream: str, last_event_id: Annotated[str | None, Header()] = None
) -> StreamingResponse:
    """Streams status updates to the page, including earlier ones and any it missed offline."""
    events = client.invocation(Purchase.run, stream).events(after=last_event_id)
    return StreamingResponse(await events, media_type="text/event-stream")


async def find(id: str) -> Order:
    async with sessions() as db:
        order = await db.get(Order, id)
    if order is None:
        raise HTTPException(404, f"there is no order {id}")
    return order

"""The web application, which accepts orders and shows their progress: ``uvicorn web:app``."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

import bank
from database import Order, Status, sessions
from fastapi import Body, Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse
from purchases import NewOrder, Purchase
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession

from perdure import Client, Outbox, TerminalError

client = Client(os.environ.get("PERDURE_INGRESS_URL", "http://localhost:8080"))
outbox = Outbox()


async def open_session() -> AsyncIterator[AsyncSession]:
    async with sessions() as db:
        yield db


Session = Annotated[AsyncSession, Depends(open_session)]


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with client:
        yield


app = FastAPI(lifespan=lifespan)
app.include_router(bank.router)  # a fake payment provider


@app.exception_handler(TerminalError)
async def refuse(_: Request, error: TerminalError) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, error.code)


@app.get("/")
async def show_page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.put("/orders/{id}", status_code=202)
async def place(db: Session, id: str, order: NewOrder) -> None:
    db.add(Order(id=id, tenant=order.tenant, item=order.item, cents=order.cents))
    try:
        await outbox.send(db, Purchase(id).run, order)
        await db.commit()
    except IntegrityError:
        raise HTTPException(409, f"order {id} already exists") from None


@app.get("/orders/{id}")
async def look(db: Session, id: str) -> Status:
    return (await find(db, id)).status


@app.post("/orders/{id}/approval")
async def approve(db: Session, id: str, is_approved: Annotated[bool, Body()]) -> None:
    if (await find(db, id)).status != "needs approval":
        raise HTTPException(409, f"order {id} needs no approval")
    await client.call(Purchase(id).approve, is_approved)


@app.get("/orders/{id}/progress")
async def follow(
    id: str, last_event_id: Annotated[str | None, Header()] = None
) -> StreamingResponse:
    """Streams status updates to the page, including earlier ones and any it missed offline."""
    purchase = await client.lookup(Purchase(id).run)
    return StreamingResponse(purchase.events(after=last_event_id), media_type="text/event-stream")


async def find(db: AsyncSession, id: str) -> Order:
    order = await db.get(Order, id)
    if order is None:
        raise HTTPException(404, f"there is no order {id}")
    return order

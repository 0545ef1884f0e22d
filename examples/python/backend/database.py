"""The application's tables and database sessions."""

import asyncio
import os
from typing import Literal

from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from perdure import outbox_table, step_table

Status = Literal["new", "needs approval", "needs payment", "paid", "refused", "expired"]

sessions = async_sessionmaker()
if url := os.environ.get("DATABASE_URL"):  # tests configure their own database
    sessions.configure(bind=create_async_engine(url, pool_pre_ping=True))


class Base(DeclarativeBase): ...


class Order(Base):
    """An order as shown to users. ``status`` tracks the progress of the purchase."""

    __tablename__ = "orders"
    id: Mapped[str] = mapped_column(primary_key=True)
    tenant: Mapped[str]
    item: Mapped[str]
    cents: Mapped[int]
    status: Mapped[Status] = mapped_column(default="new")


outbox_table(Base.metadata)
step_table(Base.metadata)


async def create_tables() -> None:
    async with sessions.begin() as db:
        connection = await db.connection()
        await connection.run_sync(Base.metadata.create_all)


if __name__ == "__main__":
    asyncio.run(create_tables())

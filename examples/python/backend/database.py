"""The application's tables and database sessions."""

import asyncio
import os

from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from perdure import create_step_table

sessions = async_sessionmaker(
    create_async_engine(os.environ.get("DATABASE_URL", "sqlite+aiosqlite:///shop.db"))
)


class Base(DeclarativeBase): ...


class Order(Base):
    """An order as shown to users. ``status`` tracks the progress of the purchase."""

    __tablename__ = "orders"
    id: Mapped[str] = mapped_column(primary_key=True)
    tenant: Mapped[str]
    item: Mapped[str]
    cents: Mapped[int]
    status: Mapped[str]


async def create_tables() -> None:
    async with sessions.begin() as db:
        connection = await db.connection()
        await connection.run_sync(Base.metadata.create_all)
    await create_step_table(sessions)


if __name__ == "__main__":
    asyncio.run(create_tables())

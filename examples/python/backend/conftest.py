"""Gives each test an empty database."""

import asyncio
from pathlib import Path

import pytest
from database import create_tables, sessions
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import create_async_engine


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(autouse=True)
def database(tmp_path: Path) -> None:
    url = f"sqlite+aiosqlite:///{tmp_path}/shop.db"
    sessions.configure(bind=create_async_engine(url, poolclass=NullPool))
    asyncio.run(create_tables())

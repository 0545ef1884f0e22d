"""Database servers that all tests of a worker share."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest


@pytest.fixture(scope="package")
def servers() -> Iterator[Any]:
    from tests.integrations.once.servers import (
        Servers,  # every suite loads this file, but needs no drivers
    )

    with ExitStack() as stack:
        yield Servers(stack)

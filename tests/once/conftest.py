"""Database servers that all tests of a worker share, and Django."""

import os
from collections.abc import Iterator
from contextlib import ExitStack

import django
import pymysql
import pytest
from tests.once.servers import Servers

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.frameworks.django_settings")
django.setup()
pymysql.install_as_MySQLdb()  # mysqlclient has no wheels for Linux


@pytest.fixture(scope="package")
def servers() -> Iterator[Servers]:
    with ExitStack() as stack:
        yield Servers(stack)

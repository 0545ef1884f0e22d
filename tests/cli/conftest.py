"""Fixtures for tests of commands. The environment has no settings of perdure."""

import os
from collections.abc import Iterator

import pytest
from tests.cli.fake_admin_server import FakeAdminServer, serving
from tests.cli.terminal import Terminal
from tests.support import ports


@pytest.fixture
def terminal(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Terminal:
    for name in list(os.environ):
        if name.startswith(("PERDURE_", "RESTATE_")):
            monkeypatch.delenv(name)
    return Terminal(capsys, monkeypatch)


@pytest.fixture
def free_port() -> int:
    """Returns a port without a listener."""
    return ports.free_port()


@pytest.fixture
def admin() -> Iterator[FakeAdminServer]:
    """Runs a server with prepared responses at an admin port."""
    with serving() as known:
        yield known

"""Options that a node of an older release would silently ignore."""

from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Terminal

from perdure.cli import exit_codes


def test_rerun_from_a_step_is_refused(terminal: Terminal, admin: FakeAdminServer) -> None:
    admin.documents["GET", "/version"] = (200, {"server": "perdure", "server_version": "0.5.0"})
    words = ("invocations", "restart-as-new", "inv_1", "--from-step", "charge")
    done = terminal.type(*words, "--admin-url", admin.url)
    assert done.code == exit_codes.FAILED
    assert "requires a node of perdure 0.6" in done.err

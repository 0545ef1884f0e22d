"""Mistakes on the command line are answered with the next step."""

import socket

import pytest
from tests.cli.node_process import ANY_PORTS
from tests.support.command_line import run_perdure
from tests.support.ports import free_ports

from perdure.cli import exit_codes


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("start shop.py", "perdure dev FILE"),
        ("shop.py", "perdure dev FILE"),
        ("logs", "perdure invocations describe ID"),
        ("inspect inv_1", "`perdure invocations inspect`"),
        ("list", "mean `perdure invocations list`"),
        ("invocation list", "`perdure invocations`"),
        ("invocations show inv_1", "`perdure invocations describe`"),
        ("services config veiw", "`perdure services config view`"),
        ("services Shop", "choose from list, describe"),
        ("reload shop.py", "doesn't take a file"),
        ("up --port 8081", "--ingress-address 127.0.0.1:8081"),
        ("dev shop.py --port=8081", "--ingress-address 127.0.0.1:8081"),
        ("services list --port 9071", "--admin-url"),
        ("--json services list", "after the full command"),
        ("call Shop/buy --item tea", "NAME=VALUE"),
        ("debug shop.py inv_1", "perdure debug inv_1 shop.py"),
        ("debug shop:app export.json", "perdure debug export.json shop:app"),
        ("invocations signal inv_1 paid yes", "'\"yes\"'"),
    ],
)
def test_mistake_has_advice(terminal, typed, advice):
    done = terminal.type(*typed.split())
    assert (done.code, done.out) == (exit_codes.USAGE, "")
    assert advice in done.err


def up(folder, *words):
    flags = ("--json", "--base-dir", folder / "data", *ANY_PORTS)
    return run_perdure("up", *flags, *words, cwd=folder, code=None)


@pytest.mark.slow
def test_up_with_a_missing_file_creates_no_data(tmp_path):
    done = up(tmp_path, "shpo.py")
    assert (done.returncode, done.stdout) == (exit_codes.USAGE, "")
    assert "shpo.py doesn't exist" in done.stderr
    assert not (tmp_path / "data").exists()


@pytest.mark.long
@pytest.mark.parametrize(("engines", "starts"), [(1, 2), (2, 1)])
def test_up_exits_until_a_program_has_loaded(tmp_path, engines, starts):
    (tmp_path / "shop.py").write_text("price = cost\n")
    options = [f"--processes={engines}", f"--engine-processes={engines}"]
    if engines > 1:
        options.append(f"--set=cluster.bind-address=127.0.0.1:{free_ports(20)}")
    for _ in range(starts):
        done = up(tmp_path, "shop.py", *options)
        assert done.returncode == exit_codes.FAILED
        assert "NameError" in done.stderr and "perdure dev shop.py" in done.stderr


@pytest.mark.slow
def test_second_node_is_told_all_flags_at_once(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        done = up(tmp_path, f"--bind-address=127.0.0.1:{taken.getsockname()[1]}")
    assert done.returncode == exit_codes.START
    for flag in ("--ingress-address", "--admin-address", "--bind-address", "--base-dir"):
        assert flag in done.stderr

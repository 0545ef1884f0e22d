"""An inspection's process has the worker's version of the code, and nothing else of the worker."""

import os
import socket
import subprocess
import sys
import textwrap
from importlib import import_module
from importlib.machinery import FileFinder, SourceFileLoader

import pytest
from tests.support.polling import wait_for

from perdure import App, Embedded, Service, TerminalError, step
from perdure.core import limits

pytestmark = pytest.mark.slow

HEAD = """
import os, pathlib, signal, socket, sys, threading
from perdure import App, Embedded, Service, step
from perdure.sdk.serving.loaded_code import is_inspecting

HERE, notes = pathlib.Path(__file__).parent, []
shop = Service("Shop", elsewhere=True)

def choose():
    return "tea"

@step
async def note(value) -> None:
    notes.append(value)

@shop.handler
async def buy() -> None:
    await note(choose())
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Returns a function that writes a program and imports it."""

    def write_and_import(source, tail="app = App(shop)"):
        (tmp_path / "inspected.py").write_text(f"{HEAD}{textwrap.dedent(source)}\n{tail}\n")
        monkeypatch.syspath_prepend(tmp_path)
        # Bypass any import hook that another test's library has installed.
        finder = FileFinder(str(tmp_path), (SourceFileLoader, [".py"]))
        monkeypatch.setitem(sys.path_importer_cache, str(tmp_path), finder)
        return import_module("inspected")

    yield write_and_import
    for name in ("inspected", "inspected_prices", "inspected_late"):
        sys.modules.pop(name, None)


def finish(client, handler):
    started = client.send(handler)
    started.result()
    return started


def inspect(program):
    with Embedded(None, program.app) as client:
        return finish(client, program.buy).inspect()


def value_of(inspection):
    return inspection.commands[0].arguments[0].value


def test_replay_has_no_history_output_or_connections(load, tmp_path, capfd):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        program = load(f"""
            from concurrent.futures import ThreadPoolExecutor
            if is_inspecting:
                import logging
                logging.basicConfig(filename=HERE / "log")
                logging.error("imported")
                pooled = socket.create_connection({listener.getsockname()})
                file, reporter = open(HERE / "log", "ab", 0), ThreadPoolExecutor(1)
                reporter.submit(int).result()

                def choose():
                    print("printed", flush=True)
                    file.write(b"written")
                    sending = reporter.submit(pooled.send, b"sent")
                    dialling = reporter.submit(socket.create_connection, {listener.getsockname()})
                    return notes, [type(each.exception()).__name__ for each in (sending, dialling)]
        """)
        assert value_of(inspect(program)) == "([], ['BrokenPipeError', 'PermissionError'])"
    assert ((tmp_path / "log").read_text(), capfd.readouterr().out) == ("", "")


def test_replay_uses_the_workers_sources_and_reports_others(load, tmp_path):
    (tmp_path / "inspected_prices.py").write_text("PRICE = 1")
    (tmp_path / "inspected_late.py").write_text("TAX = 2")
    program = load("""
        from inspected_prices import PRICE

        def choose():
            from inspected_late import TAX
            return PRICE, TAX
    """)
    with Embedded(None, program.app) as client:
        started = finish(client, program.buy)
        (tmp_path / "inspected.py").write_text("raise SystemExit")
        (tmp_path / "inspected_prices.py").unlink()
        late = tmp_path / "inspected_late.py"
        wait_for(  # file times are coarse
            lambda: late.write_text("TAX = 30") and late.stat().st_ctime_ns // 1_000_000,
            lambda changed_at_ms: changed_at_ms > program.app.loaded_at_ms,
        )
        inspection = started.inspect()
    assert value_of(inspection) == "(1, 30)" and "await note(choose())" in str(inspection)
    *_, newer, restored = inspection.warnings
    assert "inspected_late.py changed after the worker started" in newer
    assert "inspected_prices.py changed on disk" in restored


def test_edit_before_the_app_exists_is_reported(load):
    program = load("""
        file = pathlib.Path(__file__)
        file.write_text(file.read_text().replace("note(choose())", "note('edited in time')"))
    """)
    assert "inspected.py changed after the worker started" in inspect(program).warnings[-1]


def test_service_is_found_through_its_app_and_uses_the_workers_codec(load):
    source = """
        class Vault:
            full_coverage, key = True, None

            def encode(self, content):
                return bytes(each ^ self.key for each in content)

            decode = encode
    """
    program = load(source, "app = App(shop, codec=Vault()); del shop")
    program.Vault.key = 7
    inspection = inspect(program)
    assert (value_of(inspection), inspection.stacks, inspection.warnings) == ("'tea'", (), ())


def test_memory_is_limited_and_a_crash_is_reported(load):
    program = load("""
        import resource

        def choose():
            if is_inspecting:
                is_limited = resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY
                os._exit(3 if is_limited or sys.platform != "linux" else 4)
    """)
    with pytest.raises(TerminalError, match="exit code 3"):
        inspect(program)


@pytest.mark.long
def test_slow_import_continues_for_the_next_request_until_the_end(load, tmp_path, monkeypatch):
    program = load("""
        if is_inspecting:
            (HERE / f"{os.getpid()}.pid").touch()
            while not (HERE / "go").exists():
                threading.Event().wait(0.01)
            (HERE / "go").unlink()

        def choose():
            return os.getpid()
    """)

    def start_import(started):
        with monkeypatch.context() as patch, pytest.raises(TerminalError, match="being imported"):
            patch.setattr(limits, "INSPECTION_IMPORT_MS", 0)
            started.inspect()
        [file] = wait_for(lambda: [*tmp_path.glob("*.pid")], bool)
        file.unlink()
        return file.stem

    def has_exited(pid):
        try:
            os.kill(int(pid), 0)
        except ProcessLookupError:
            return True
        return False

    with Embedded(None, program.app) as client:
        started = finish(client, program.buy)
        first = start_import(started)
        (tmp_path / "go").touch()
        assert value_of(started.inspect()) == first
        second = start_import(started)
    wait_for(lambda: has_exited(first) and has_exited(second), bool)


def test_import_cannot_start_an_engine(load):
    inspection = inspect(load("if is_inspecting: Embedded(None, shop).__enter__()"))
    assert "raised RuntimeError at inspected.py" in inspection.warnings[0]
    assert value_of(inspection) == "'tea'"


@pytest.mark.long
@pytest.mark.parametrize("condition", ["__name__ == '__main__'", "True"])
def test_script_is_imported_only_if_it_has_a_guard(tmp_path, condition):
    script = f"""
        with open(HERE / "runs", "a") as runs:
            runs.write("import ")

        if {condition}:
            with Embedded(None, shop) as client:
                started = client.send(buy)
                started.result()
                print(started.inspect())
    """
    (tmp_path / "script.py").write_text(HEAD + textwrap.dedent(script))
    report = subprocess.check_output([sys.executable, tmp_path / "script.py"], text=True)
    is_guarded = condition != "True"
    assert "value = 'tea'" in report and ("own process" in report) != is_guarded
    assert (tmp_path / "runs").read_text() == "import " * (1 + is_guarded)


def test_fixture_inspects_a_handler_that_the_test_declares(durable):
    service = Service("Local", elsewhere=True)

    @step
    async def note(text: str) -> None: ...

    @service.handler
    async def buy() -> None:
        await note("tea")

    durable.serve(App(service))
    inspection = finish(durable.client, buy).inspect()
    assert (value_of(inspection), inspection.warnings) == ("'tea'", ())

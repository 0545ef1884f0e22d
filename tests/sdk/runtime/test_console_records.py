"""What a node that logs in JSON receives from a worker, however its logging is configured."""

import asyncio
import json
import sys
from logging import ERROR, WARNING
from pathlib import Path

import pytest

from perdure.core.processes.record_frames import Output, decode_line, request_frames
from perdure.core.processes.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

SETUP = """
import io, json, logging, logging.config, logging.handlers, os, sys
from perdure.sdk.runtime.console_logging import frame_console_records
frame_console_records()
log = logging.getLogger("shop")
"""
FAIL = "log.error('two\\nlines', exc_info=KeyError('card'))"
FAILURE = Output("two\nlines", ERROR, "KeyError: 'card'")

CONFIGURATIONS = {
    "stderr": "logging.basicConfig(format='%(message)s')",
    "forced to stdout": """
logging.basicConfig()
logging.basicConfig(format='%(message)s', stream=sys.stdout, force=True)
""",
    "dictionary": """
handlers = {'console': {'class': 'logging.StreamHandler', 'stream': 'ext://sys.stdout'}}
loggers = {'shop': {'handlers': ['console']}}
logging.config.dictConfig({'version': 1, 'handlers': handlers, 'loggers': loggers})
""",
    "console as a file": "log.addHandler(logging.FileHandler('/dev/stdout', delay=True))",
    "another encoding": """
sys.stdout = io.TextIOWrapper(sys.stdout.detach(), encoding='utf-8')
log.addHandler(logging.StreamHandler(sys.stdout))
""",
    "no line end": "log.addHandler(handler := logging.StreamHandler()); handler.terminator = ''",
    "buffered": "log.addHandler(logging.handlers.MemoryHandler(9, 99, logging.StreamHandler()))",
    "printing": """
class Printing(logging.Handler):
    def emit(self, record):
        print(*self.format(record).split(' '))
log.addHandler(Printing())
""",
}


def run(program: str) -> list[Output]:
    lines = list[bytes]()

    def show(_: str, new: list[bytes]) -> None:
        lines.extend(new)

    worker = WorkerProcess("handlers-1", {1: show, 2: show})
    worker.spawn([sys.executable, "-u", "-c", SETUP + program], request_frames())
    assert asyncio.run(worker.watch()) == 0, lines
    return [output for line in lines for output in decode_line(line)]


@pytest.mark.parametrize("name", CONFIGURATIONS)
def test_record_is_one_event_with_its_level(name: str) -> None:
    program = f"print('printed')\n{CONFIGURATIONS[name]}\n{FAIL}"
    assert run(program) == [Output("printed"), FAILURE]


def test_record_from_a_queue_has_its_traceback_in_the_text() -> None:
    program = f"""
import queue
listener = logging.handlers.QueueListener(queue.Queue(), logging.StreamHandler())
log.addHandler(logging.handlers.QueueHandler(listener.queue))
listener.start()
{FAIL}
listener.stop()
"""
    assert run(program) == [Output("two\nlines\nKeyError: 'card'", ERROR)]


def test_record_that_rich_renders_is_one_event() -> None:
    (output,) = run(f"from rich.logging import RichHandler\nlog.addHandler(RichHandler())\n{FAIL}")
    assert output.level == ERROR
    assert "lines" in output.text and "KeyError" in output.text


def test_text_with_a_loguru_record_has_its_level() -> None:
    program = """
import types
class Message(str):
    record = {'level': types.SimpleNamespace(name='WARNING', no=30)}
sys.stderr.write(Message('two\\nlines\\n'))
"""
    assert run(program) == [Output("two\nlines", WARNING)]


def test_threads_and_forks_keep_their_records_apart() -> None:
    program = f"""
import multiprocessing, threading
{CONFIGURATIONS["printing"]}
def work():
    for _ in range(100):
        {FAIL}
fork = multiprocessing.get_context('fork').Process(target=work)
for each in [fork, threading.Thread(target=work), threading.Thread(target=work)]:
    each.start()
fork.join()
"""
    assert run(program) == [FAILURE] * 300


def test_files_get_only_the_programs_format(tmp_path: Path) -> None:
    program = f"""
class Tee:
    fileno, flush = sys.stderr.fileno, sys.stderr.flush
    def write(self, text):
        sys.stderr.write(text)
        with open({str(tmp_path / "copy")!r}, 'a') as file:
            file.write(text)
log.addHandler(logging.FileHandler({str(tmp_path / "log")!r}))
log.addHandler(logging.StreamHandler(Tee()))
{FAIL}
os.dup2(os.open({str(tmp_path / "redirected")!r}, os.O_WRONLY | os.O_CREAT), 2)
log.handlers = [logging.StreamHandler()]
{FAIL}
"""
    assert run(program) == [FAILURE]
    for name in ("log", "copy", "redirected"):
        assert (tmp_path / name).read_text() == "two\nlines\nKeyError: 'card'\n"


@pytest.mark.parametrize("fields", ["{}", "{'error': record.exc_text}"])
def test_formatter_decides_what_happens_to_the_traceback(fields: str) -> None:
    program = f"""
class AsJson(logging.Formatter):
    def format(self, record):
        super().format(record)
        return json.dumps({fields})
log.addHandler(handler := logging.StreamHandler())
handler.setFormatter(AsJson())
{FAIL}
"""
    (output,) = run(program)
    assert json.loads(output.text) in ({}, {"error": "KeyError: 'card'"})
    assert output.exception == ""


def test_handler_finds_its_caller_on_the_stack() -> None:
    program = """
class Intercepting(logging.StreamHandler):
    def format(self, record):
        frame = sys._getframe(1)
        while frame.f_code.co_filename == logging.__file__:
            frame = frame.f_back
        return frame.f_code.co_name
log.addHandler(Intercepting())
log.error('failed')
"""
    assert [each.text for each in run(program)] == ["<module>"]


def test_record_is_written_before_its_handler_exits_the_process() -> None:
    program = f"""
class Fatal(logging.Handler):
    def emit(self, record):
        print(self.format(record))
        os._exit(0)
log.addHandler(Fatal())
{FAIL}
"""
    assert run(program) == [FAILURE]


def test_finalizer_can_print_while_python_shuts_down() -> None:
    program = """
class Resource:
    def __del__(self):
        print('closed', flush=True)
os.resource, sys.modules_in_use = Resource(), list(sys.modules.values())
"""
    assert run(program) == [Output("closed")]

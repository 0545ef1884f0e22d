"""What handlers may do outside of steps, and what ``perdure dev`` and tests refuse."""

import importlib.metadata
import importlib.resources
import random
import re
import socket
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from threading import Thread
from zipfile import ZipFile

import pytest
from pydantic import BaseModel, Field
from tests.sdk.handler_runs import make, run

from perdure.sdk.detectors import guard


@pytest.fixture(autouse=True)
def _guarded() -> Iterator[None]:
    guard.install()
    yield
    guard.remove()
    guard._resources.clear()  # or others may read this folder, too


def _list() -> None:
    next(Path(__file__).parent.iterdir())


def _remove() -> None:
    Path("none").unlink()


def _format() -> None:
    time.strftime("%Y")


def _look() -> None:
    time.localtime()


def _exists() -> None:
    Path(__file__).exists()


def _look_up() -> None:
    socket.gethostbyname("localhost")


def _compress() -> None:
    ZipFile("none.zip", "w")


def _submit_job() -> None:
    ThreadPoolExecutor(1).submit(int)


def _start_thread() -> None:
    Thread(target=print).start()


def _fill_in() -> None:
    Order()


def _fill_in_model() -> None:
    Bill()


def _create() -> None:
    random.Random()


def _number() -> None:
    uuid.uuid1()


@dataclass
class Order:
    id: uuid.UUID = field(default_factory=uuid.uuid4)


class Bill(BaseModel):
    id: uuid.UUID = Field(default_factory=uuid.uuid4)


@pytest.mark.parametrize(
    ("function", "said"),
    [
        (_exists, "checks .*test_guard.py.*@step"),
        (_look_up, "looks up an address.*@step"),
        (_compress, "opens none.zip.*@step"),
        (_start_thread, "starts a thread.*@step"),
        (_submit_job, "starts a thread.*@step"),
        (_fill_in, r"not deterministic.*perdure.uuid4\(\)"),
        (_fill_in_model, r"not deterministic.*perdure.uuid4\(\)"),
        (_list, "lists .*tests/sdk.*@step"),
        (_remove, "removes none.*@step"),
        (_format, r"not deterministic.*perdure.now\(\)"),
        (_look, r"not deterministic.*perdure.now\(\)"),
        (_create, r"not deterministic.*perdure.rng\(\)"),
        (_number, r"not deterministic.*perdure.uuid4\(\)"),
    ],
)
def test_what_a_replay_does_in_another_way_is_refused(
    function: Callable[[], None], said: str
) -> None:
    async def main() -> None:
        function()

    for kind in (main, function):  # one without ``await`` has a thread
        with pytest.raises(AssertionError) as found:
            run(make(kind), cut=0, close=0)
        assert re.search(said, str(found.value), re.DOTALL), found.value
        assert f"in {function.__name__}" in str(found.value)


_HARMLESS = """
zoneinfo.ZoneInfo.no_cache("Asia/Tokyo").key
mimetypes.MimeTypes().guess_type("a.png")
mimetypes.init()
locale.setlocale(locale.LC_ALL, None)
importlib.resources.files("tests.sdk.runtime").joinpath("test_mistakes.py").read_text()
importlib.resources.files("tests.sdk.runtime").joinpath("test_mistakes.py").is_file()
importlib.metadata.version("pytest")
platform.platform() + platform.processor()
open(os.devnull, "w").close()
pathlib.Path(__file__).resolve().parent
pkgutil.get_data("tests.sdk.runtime", "test_mistakes.py")
linecache.checkcache() or linecache.getlines(__file__)
inspect.getsource(linecache)
gettext.translation("none", fallback=True)
ssl.create_default_context()
open(pytest.__file__).close()
__import__("colorsys")
time.strftime("%Y", time.gmtime(0)) + time.ctime(5)
random.Random(5).random()
"""
_MODULES = (
    *("gettext", "inspect", "linecache", "locale", "mimetypes", "os", "pathlib", "pkgutil"),
    *("platform", "pytest", "random", "ssl", "time", "zoneinfo"),
)


@pytest.mark.parametrize("code", _HARMLESS.strip().splitlines())
def test_what_each_replay_reads_alike_is_allowed(code: str) -> None:
    compiled = compile(code, __file__, "eval")
    names = {name: importlib.import_module(name) for name in _MODULES}

    @make
    async def main() -> None:
        eval(compiled, {**names, "importlib": importlib, "__file__": __file__})

    run(main, cut=0, close=0)

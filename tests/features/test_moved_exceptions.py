"""A recorded exception is recognized after its class has moved, or else the check warns."""

import asyncio
import importlib
import sys
from uuid import uuid4

import pytest

from perdure import App, Service, StepFailed, signal, step
from perdure.sdk.detectors import guard
from perdure.sdk.moved_classes import has_moved
from perdure.sdk.serving.check.checker import Checker
from perdure.sdk.serving.replay import Recording

pytestmark = pytest.mark.slow

# The check looks for namesakes in the whole process, so no other test may use this name.
BOUNCED = "class Bounced(Exception): ..."
fines = Service("MovedFines", elsewhere=True)
release = {}


@step(final=Exception)
async def debit() -> None:
    raise release["error"]


@fines.handler
async def collect(waits_if_bounced: bool = False) -> bool:
    try:
        await debit()
    except StepFailed as error:
        is_bounced = error.caused_by(release["error"])
    if is_bounced and waits_if_bounced:
        await asyncio.sleep(3600)
    await signal("due", object)
    return is_bounced


class Modules:
    def __init__(self, folder):
        self.folder = folder

    def add(self, source):
        name = f"fines_{uuid4().hex}"
        (self.folder / f"{name}.py").write_text(source)
        importlib.invalidate_caches()
        return importlib.import_module(name)

    def unload(self, module):
        del sys.modules[module.__name__]
        module.Bounced.__qualname__ = "Unloaded"  # a new process wouldn't have the class

    def delete(self, module):
        self.unload(module)
        (self.folder / f"{module.__name__}.py").unlink()


@pytest.fixture
def modules(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    yield Modules(tmp_path)
    for path in tmp_path.glob("*.py"):
        sys.modules.pop(path.stem, None)


def start(durable, module, waits_if_bounced=False):
    release["error"] = module.Bounced
    durable.serve(fines, replay="each")
    run = durable.run(collect, waits_if_bounced)
    durable.settle()
    return run


def check(durable, run, error):
    release["error"] = error
    path = f"/perdure/invocations/{run.id}/replay"
    frames = durable._do(durable._engine.admin.request("GET", path, b"", {}))
    recording = Recording("MovedFines", "collect", 7, frames)
    with guard.paused():
        return asyncio.run(Checker(App(fines)).add_recording(run.id, recording))


@pytest.mark.parametrize("edit", ["rename the file", "move the class", "move and import it"])
def test_caused_by_follows_a_class_to_another_module(durable, modules, edit):
    old, new = modules.add(BOUNCED), modules.add(BOUNCED)
    run = start(durable, old)
    if edit == "rename the file":
        modules.delete(old)
    elif edit == "move the class":
        del old.Bounced
    else:
        old.Bounced = new.Bounced
    release["error"] = new.Bounced
    run.signal("due")
    assert run.result is True
    assert check(durable, run, new.Bounced) is None


def test_namesakes_are_distinct(modules):
    other, own = modules.add(BOUNCED), modules.add(BOUNCED)
    assert not has_moved(f"{other.__name__}:Bounced", own.Bounced)
    modules.unload(other)  # as if only a step imported it
    assert not has_moved(f"{other.__name__}:Bounced", own.Bounced)
    assert not has_moved("json:Bounced", own.Bounced)  # as if a library created it dynamically
    assert not has_moved("json.decoder.removed:TimeoutError", TimeoutError)


@pytest.mark.parametrize(
    ("name", "remove", "severity"),
    [
        ("Refused", Modules.delete, "warning"),
        ("Refused", Modules.delete, "error"),
        ("Bounced", Modules.unload, "warning"),
    ],
)
def test_check_reports_an_unrecognized_class(durable, modules, name, remove, severity):
    old = modules.add(BOUNCED)
    run = start(durable, old, waits_if_bounced=severity == "error")
    remove(modules, old)
    finding = check(durable, run, getattr(modules.add(f"class {name}(Exception): ..."), name))
    assert finding.severity == severity
    repaired = modules.add(f"class {name}(Exception):\n{finding.remedy.splitlines()[1]}")
    assert check(durable, run, getattr(repaired, name)) is None
    run.signal("due")
    assert run.result is True

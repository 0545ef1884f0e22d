"""Programs that commands load, wherever their files lie, and those that they can't load."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from perdure.sdk.api.handlers import declared
from perdure.sdk.serving.program import UnusableProgram, load_for_command

PROGRAM = """from perdure import Service

class Socket: ...

async def connect() -> list[Socket]: ...

Service("Shop", elsewhere=True).handler(connect)
"""
_SERVICE = """
from perdure import Service
shop = Service("Shop")
@shop.handler
async def buy() -> int: return 1
"""
_RELATIVE = {
    "store/orders.py": f"{_SERVICE}from .prices import price",
    "store/prices.py": "price = 1",
}
_PACKAGE = {"store/__init__.py": ""}
# Two modules that import each other, as the decorators of a service ask for.
_SELL = "@shop.handler\nasync def sell() -> int: return 2"
_CIRCLE = {
    "store/main.py": f"{_SERVICE}from store import more",
    "store/more.py": f"from store.main import shop\n{_SELL}",
}
_SCRIPTS = {
    "store/main.py": f"{_SERVICE}import more",
    "store/more.py": f"from main import shop\n{_SELL}",
}


@pytest.fixture(autouse=True)
def _own_imports(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Forgets what a test has imported, and declared."""
    modules, services = dict(sys.modules), declared[:]
    declared.clear()
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    yield
    for name in set(sys.modules) - set(modules):
        del sys.modules[name]
    sys.modules.update(modules)
    declared[:] = services


@pytest.mark.parametrize(
    ("files", "folder", "program"),
    [
        (_RELATIVE | _PACKAGE, ".", "store/orders.py"),
        (_RELATIVE | _PACKAGE, "store", "orders.py"),
        (_RELATIVE | _PACKAGE, ".", "store.orders"),
        (_RELATIVE, ".", "store/orders.py"),
        (_RELATIVE, "store", "orders.py"),
        ({"a/store/b/orders.py": f"{_SERVICE}from ..prices import price"}
         | {"a/store/prices.py": "price = 1"}, "a", "store/b/orders.py"),
        (_CIRCLE | _PACKAGE, ".", "store/main.py"),
        (_CIRCLE | _PACKAGE, "store", "main.py"),
        (_CIRCLE, ".", "store/main.py"),
        (_SCRIPTS, ".", "store/main.py"),
        (_SCRIPTS | _PACKAGE, ".", "store/main.py"),
        ({"store/store.py": _SERVICE, "store/main.py": "from store.store import shop"} | _PACKAGE,
         "store", "main.py"),
        ({"queue.py": f"{_SERVICE}from queue import Queue"}, ".", "queue.py"),
        ({"queue.py": f"{_SERVICE}from queue import Queue"}, ".", "queue"),
        ({"wave.py": f"{_SERVICE}from wave import Wave_read"}, ".", "wave.py"),
        ({"shop.py": f"{_SERVICE}import wave; wave.Wave_read", "wave.py": ""}, ".", "shop.py"),
        ({"email/send.py": f"{_SERVICE}from .texts import hello", "email/texts.py": "hello = 1"},
         ".", "email/send.py"),
        ({"pytest.py": f"{_SERVICE}import pytest; pytest.fixture"}, ".", "pytest.py"),
        ({"my-shop.py": _SERVICE}, ".", "my-shop.py"),
        ({"shop.v2.py": _SERVICE}, ".", "shop.v2.py"),
        ({"store/__init__.py": _SERVICE}, ".", "store/__init__.py"),
    ],
)  # fmt: skip
def test_program_is_found(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    files: dict[str, str],
    folder: str,
    program: str,
) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path / folder)
    service = load_for_command(program).services["Shop"]
    assert len(service.handlers) == 1 + any("sell" in text for text in files.values())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "python_path"),
    [("current/shop.py", "current/lib"), ("shop", f"current{os.pathsep}current/lib")],
)
def test_late_imports_stay_on_the_loaded_release(
    tmp_path: Path, program: str, python_path: str
) -> None:
    for release in "old", "new":
        (tmp_path / release / "lib").mkdir(parents=True)
        (tmp_path / release / "shop.py").write_text(_SERVICE)
        for module in "prices.py", "lib/taxes.py":
            (tmp_path / release / module).write_text(f"print({release!r})")
    (tmp_path / "current").symlink_to("old")
    code = f"""
import os, subprocess, sys
from perdure.sdk.serving.program import load_app
load_app({program!r})
os.remove("current")
os.symlink("new", "current")
import prices, taxes
subprocess.run([sys.executable, "-c", "import taxes"])
"""
    command, environment = [sys.executable, "-uPc", code], os.environ | {"PYTHONPATH": python_path}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.stdout.split() == ["old", "old", "new"], done.stderr


def test_program_may_use_the_running_loop_and_its_own_at_import(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = """
from asyncio import get_running_loop, run, sleep
before = get_running_loop()
tools = run(sleep(0, "tools"))
after = get_running_loop()
"""
    (tmp_path / "looping_shop.py").write_text(source + _SERVICE)
    monkeypatch.chdir(tmp_path)

    async def main() -> None:
        original, task = asyncio.run, asyncio.current_task()
        load_for_command("looping_shop.py")
        module = sys.modules["looping_shop"]
        assert module.tools == "tools"
        assert module.before is module.after is asyncio.get_running_loop()
        assert (asyncio.run, asyncio.current_task()) == (original, task)
        late = asyncio.sleep(0)
        with pytest.raises(RuntimeError, match="running event loop"):
            module.run(late)
        await late

    asyncio.run(main())


@pytest.mark.slow
def test_program_may_have_the_name_of_a_library_that_it_imports(tmp_path: Path) -> None:
    (tmp_path / "iniconfig.py").write_text(f"from iniconfig import IniConfig{_SERVICE}")
    code = "from perdure.sdk.serving.program import load_app\n"
    code += "print(*load_app('iniconfig.py').services)"
    command = [sys.executable, "-P", "-c", code]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.stdout == "Shop\n", done.stderr


@pytest.mark.parametrize(
    ("code", "said"),
    [
        ("raise SystemExit", "exit code 0"),
        ("sys.exit('no key')", "no key"),
        ("argparse.ArgumentParser().parse_args(['--wrong'])", "exit code 2"),
    ],
)
def test_program_that_ends_the_process_is_named(tmp_path: Path, code: str, said: str) -> None:
    """A check in CI would pass otherwise."""
    program = tmp_path / f"program_that_ends_{len(code)}.py"
    program.write_text(f"import argparse, sys\n{code}")
    with pytest.raises(UnusableProgram, match=rf"{program.name}:2 in <module> exits .*: {said}\."):
        load_for_command(str(program))


def test_mistake_in_a_program_is_named(tmp_path: Path) -> None:
    program = tmp_path / "program_with_a_mistake.py"
    program.write_text(PROGRAM)
    with pytest.raises(UnusableProgram) as found:
        load_for_command(str(program))
    text = str(found.value)
    assert f'{program}", line 7' in text
    assert "connect (program_with_a_mistake.py:5): the type of the result" in text

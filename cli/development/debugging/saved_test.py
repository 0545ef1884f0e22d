"""Writes a pytest test that replays a journal up to its failure."""

import asyncio
import os
import re
import sys
from importlib.util import find_spec
from pathlib import Path

from perdure.cli.development.debugging.subject import CannotDebug, Subject
from perdure.embed.check import journals
from perdure.embed.check.reproduction import Replay

# Every value is inserted with `repr`, so that users' text can't become code.
_HEADER = '''"""Replays an invocation up to its failure. Written by `perdure debug --save-test`.

Completed steps return their recorded results, so this test can't check a fix inside one of them.
The journal contains production data: review it before you commit or share it.
"""

{imports}from pathlib import Path

{libraries}from perdure.testing import Durable

HERE = Path(__file__).parent
JOURNAL = HERE / {journal!r}
PROGRAM = {program}
{setup}'''
_DJANGO_SETUP = """os.environ.setdefault("DJANGO_SETTINGS_MODULE", {settings!r})
sys.path.append(str((HERE / {root!r}).resolve()))
django.setup()
"""
_DATABASE_MARK = "pytestmark = pytest.mark.django_db(transaction=True)\n"
_HANDLER_TEST = """

def test_{name}(durable: Durable) -> None:
    durable.reproduce(JOURNAL, PROGRAM{options})
"""
_STEP_TEST = """STEP = {step!r}
# The invocation failed in this step, so only running it can show that the bug is fixed. It runs
# with production's arguments and has its real side effects, unless the test mocks what it calls.
MAY_RUN_STEP = {may_run!r}


def test_{name}(durable: Durable) -> None:
    assert MAY_RUN_STEP, f"check that it is safe to run step {{STEP}}, then set MAY_RUN_STEP = True"
    durable.reproduce(JOURNAL, PROGRAM{options})
"""
_DJANGO_PROGRAM = "perdure.django.handlers"
_ID_CHARACTERS = 8


def default_path(subject: Subject) -> Path:
    """Returns the default test path: in ``tests/`` if it exists, else in the current directory."""
    folder = Path("tests") if Path("tests").is_dir() else Path()
    return folder / f"test_{_name(subject)}.py"


def save_test(file: Path, subject: Subject, program: str, replay: Replay, may_run: bool) -> Path:
    """Writes a test and its journal, and returns the journal's path.

    ``may_run`` lets the test run the failing step, if there is one.

    Raises:
        CannotDebug: The test file or the journal's folder already exists, or can't be written.
    """
    folder = file.with_name(f"{file.stem}_journal")
    for path in (file, folder):
        if os.path.lexists(path):
            raise CannotDebug(f"{path} already exists", "remove it, or pass --save-test FILE")
    step, options = replay.failing_step, ""
    if step is not None:
        options = f", run_step={replay.index_of(step)}"
    elif replay.first_cleanup is not None:
        options = f", failed_at={replay.first_cleanup}"
    if replay.runs_middleware:
        options += ", middleware=True"
    try:
        folder.mkdir(parents=True)
        journal = journals.save(folder, subject.description.id, subject.recording)
        source = (_HEADER + (_STEP_TEST if step else _HANDLER_TEST)).format(
            journal=journal.relative_to(file.parent).as_posix(),
            program=_locate(program, file.parent),
            name=_name(subject),
            options=options,
            step=step and step.name,
            may_run=may_run,
            **_django_parts(program, file.parent, runs_step=step is not None),
        )
        with file.open("x", encoding="utf-8") as output:
            output.write(source)
    except OSError as error:
        message = f"can't write {error.filename or file}: {error.strerror}"
        raise CannotDebug(message, "choose another location with --save-test FILE") from error
    return journal


def describe_coverage(replay: Replay) -> str:
    """Explains what a saved test can show, and what it can't."""
    error = replay.halted.error
    if replay.failing_step is not None:
        check = f"step {replay.failing_step.name} doesn't raise an exception on this machine"
    elif error is None or isinstance(error, asyncio.CancelledError):
        return "The replay doesn't fail, so the test already passes. It only checks compatibility."
    else:
        check = "the handler gets past this error"
    return (
        f"The test only checks that {check}. Earlier steps return their recorded results, so if "
        "one of them returned a wrong value, fixing it won't make the test pass."
    )


def _django_parts(program: str, folder: Path, *, runs_step: bool) -> dict[str, str]:
    """Returns the code snippets that set up Django in a generated test.

    They are keyed by their placeholders in ``_HEADER``, and are empty for non-Django programs.
    """
    settings = os.environ.get("DJANGO_SETTINGS_MODULE", "")
    file = getattr(sys.modules.get(settings), "__file__", None)
    if program != _DJANGO_PROGRAM or file is None:
        return {"imports": "", "libraries": "", "setup": ""}
    path = Path(file).resolve()
    root = path.parents[settings.count(".") + (path.stem == "__init__")]
    setup = _DJANGO_SETUP.format(settings=settings, root=os.path.relpath(root, folder.resolve()))
    libraries = "import django\n"
    if runs_step and find_spec("pytest_django") is not None:
        libraries += "import pytest\n"
        setup += _DATABASE_MARK
    return {"imports": "import os\nimport sys\n", "libraries": f"{libraries}\n", "setup": setup}


def _name(subject: Subject) -> str:
    recording, suffix = subject.recording, subject.description.id[-_ID_CHARACTERS:]
    name = f"{recording.service}_{recording.handler}_{suffix}"
    return re.sub(r"[^a-z0-9]+", "_", name.lower()).strip("_")


def _locate(program: str, folder: Path) -> str:
    """Returns the Python expression that the generated test uses to locate ``program``.

    File paths are made relative to ``folder``, which contains the test.
    """
    path, colon, app = program.partition(":")
    if not path.endswith(".py"):
        return repr(program)
    relative = os.path.relpath(Path(path).resolve(), folder.resolve())
    return f"HERE / {relative + colon + app!r}"

"""docs/python/restate-sdk.md: both columns do the same, and state moves with a service."""

import ast
import re
import sys
from pathlib import Path
from textwrap import indent
from typing import Any

import pytest
from tests.compatibility.conformance.http_client import CallOptions
from tests.compatibility.conformance.server import Server
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs" / "python" / "restate-sdk.md").read_text()
# Each invocation has its own values of these; their types are the same.
OF_THE_INVOCATION = ("uuid()", "random()", "time()", "request()", "key()")

OLD = """
from examples.python.serving import serve

pairs = restate.Workflow("OldPairs")


@pairs.main()
async def run(ctx: restate.WorkflowContext, customer: str) -> list:
{body}


serve([cart, shop, pairs])
"""
NEW = """
from typing import Any

from perdure import *


class NewPairs(Workflow):
    count = state(0)
    approved = promise(bool)

    @handler
    async def run(self, customer: str) -> list[Any]:
{body}
"""
# Futures and handles are not compared.
PLAIN = (
    "isinstance(value, str | int | float) or value and isinstance(value, list) and value[0] == 300"
)


def table() -> list[tuple[str, str]]:
    """Returns the code of both columns, row by row."""
    text = PAGE[PAGE.index("| restate-sdk |") : PAGE.index("## Differences in behaviour")]
    rows = [re.findall(r"`([^`]+)`", line) for line in text.splitlines()[2:] if line]
    return [(row[0], row[1]) for row in rows]


def body_of(lines: tuple[str, ...]) -> str:
    """Returns the body of a handler that does all lines, and returns their values and errors."""
    found = ["values = []"]
    for line in lines:
        (function,) = ast.parse(f"async def run():\n {line}").body
        assert isinstance(function, ast.AsyncFunctionDef)
        match function.body[0]:
            case ast.Expr():
                found += ["try:", f"    values.append({line})"]
            case ast.Assign(targets=[target]) if not ast.unparse(target).startswith("self."):
                name = ast.unparse(target).strip("()").split(", ")[-1]
                found += ["try:", f"    {line}", f"    values.append({name})"]
            case _:
                found += ["try:", f"    {line}", "    values.append(None)"]
        found += ["except TerminalError as error:", "    values.append(f'error {error}')"]
    return "\n".join([*found, f"return [value if {PLAIN} else None for value in values]"])


@pytest.mark.slow
def test_both_columns_do_the_same(server: Server, tmp_path: Path) -> None:
    rows = table()
    before, after = (body_of(column) for column in zip(*rows, strict=True))
    programs = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    (tmp_path / "old.py").write_text(programs[0] + OLD.format(body=indent(before, " " * 4)))
    (tmp_path / "new.py").write_text(programs[1] + NEW.format(body=indent(after, " " * 8)))
    values = list[list[Any]]()
    for name, command in [("Old", ["old.py"]), ("New", ["-m", "perdure", "run", "new.py"])]:
        port = free_port()
        arguments = [*command, "--port", str(port)] if name == "New" else command
        environment = {"PORT": str(port), "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}"}
        process = ChildProcess(
            [sys.executable, *arguments], environment, tmp_path / f"{name}.log", tmp_path
        )
        process.start()
        try:
            wait_for(lambda port=port: is_listening(port), what=f"{name} listening")
            assert server.admin.register(f"http://127.0.0.1:{port}", force=True).status == 201
            key = CallOptions(key=name)
            values.append(server.ingress.call(f"{name}Pairs", "run", name, key).json())
            # The new service continues with the state of the old one.
            bought = server.ingress.call("Shop", "buy", "tea").json()
            assert bought == f"paid with 4242, {len(values)} in the cart"
        finally:
            process.kill()
    for row, old, new in zip(rows, *values, strict=True):
        if any(name in row[0] for name in OF_THE_INVOCATION):
            assert type(old) is type(new), row
        else:
            assert old == new, row
    assert sum(value is not None for value in values[0]) >= len(rows) / 2

"""Runs the product's check against a backend, as ``perdure check`` does."""

from typing import NamedTuple

from tests.simulation.harness.product.backend import Backend
from tests.simulation.harness.product.edits import statements as t
from tests.simulation.harness.product.edits.editing import Code

from perdure import App
from perdure.embed.check.leftovers import RunningCode, find_leftovers
from perdure.embed.check.server_check import check_server
from perdure.sdk.runtime.change_guards import GuardUse
from perdure.sdk.serving.check.checker import Checker


class Verdict(NamedTuple):
    """The check's errors and warnings, and what could be deleted if this code were deployed."""

    findings: str
    unused_branches: set[str]
    unused_lines: set[str]
    unused_definitions: set[str]


async def check(app: App, code: Code, backend: Backend) -> Verdict:
    checker = Checker(app)
    coverage = await check_server(checker, backend.client()._admin())
    assert coverage.is_complete, coverage
    checker.guards.declare(  # in place of a search through the program's files
        GuardUse(each.name, "shop.py", isinstance(each, t.Marker) and each.is_retired)
        for each in code.statements()
        if isinstance(each, t.Guard | t.Marker)
    )
    leftovers = find_leftovers(checker, coverage, (), RunningCode.SAME)
    guards = [each for each in leftovers.guards if each.can_go]
    return Verdict(
        findings="\n".join(f"{each.severity}\n{each.text}" for each in checker.findings),
        unused_branches={each.name for each in guards if not each.is_retired},
        unused_lines={each.name for each in guards if each.is_retired},
        unused_definitions={each.name for each in leftovers.definitions if each.can_go},
    )

"""Classes that look like objects or workflows, but can't be called."""

from types import ModuleType

from perdure.sdk.serving.unserved import describe_unserved_classes

_PROGRAM = """
from perdure import Object, Workflow, handler

class Spot:
    @handler
    async def take(self) -> None: ...

class Stay(Workflow):
    async def run(self) -> None: ...

class Countable:
    @handler
    async def count(self) -> None: ...

class Base(Object): ...

class Floor(Countable, Base, elsewhere=True): ...
"""


def test_missing_base_classes_and_decorators_are_reported_but_mixins_are_not():
    module = ModuleType("garage")
    exec(_PROGRAM, vars(module))
    spot, stay = describe_unserved_classes(module)
    assert "`class Spot(Object)`" in spot
    assert stay.startswith("Stay has no handlers")

"""A small program, and edits of it that the compatibility check must notice."""

import sys
from importlib.util import module_from_spec, spec_from_file_location
from textwrap import dedent

import pytest

SOURCE = """
import asyncio
from typing import Literal
from perdure import *

shop = Service("Shop", elsewhere=True)

@step
async def reserve(item: str) -> {result}:
    return item

@step{options}
async def {charge}(cents: int) -> None: ...

@step
async def audit() -> None: ...

@shop.handler
async def {name}(item: {item}) -> None:
    {body}
    await signal("{signal}", bool)

{previous}

class Cart(Object, elsewhere=True):
    {fields}

    @handler
    async def fill(self) -> None:
        self.note = "secret"
        for index in range(40):
            self.parts[f"secret{{index}}"] = "secret"

app = App({services})
"""
BODY = "await reserve(item)\nawait charge(900)"
FIRST_RELEASE = {
    "result": "str",
    "options": "",
    "charge": "charge",
    "name": "buy",
    "item": "str",
    "signal": "approved",
    "previous": "",
    "fields": 'note = state(""); parts = mapping(str)',
    "services": "shop, Cart",
}
PREVIOUS = dedent("""
    @buy.previous
    async def buy_v1(item: str) -> None:
        await reserve(item)
        await charge(900)
        await signal("approved", bool)
""")
KEPT = {"previous": PREVIOUS}

# Each edit, the kind of its finding, a part of the suggested code, and that remedy applied.
EDITS = [
    (
        {"body": f"await audit()\n{BODY}"},
        ("mismatch", 'if changed("add-audit"):\n        await audit(...)'),
        {"body": f'if changed("add-audit"): await audit()\n{BODY}'},
    ),
    (
        {"body": "await reserve(item)"},
        ("mismatch", 'if not changed("remove-charge"):'),
        {"body": 'await reserve(item)\nif not changed("remove-charge"): await charge(900)'},
    ),
    (
        {"body": "await charge(900)\nawait reserve(item)"},
        ("mismatch", 'if not changed("move-reserve"):'),
        {"body": f'if not changed("m"): {BODY}\nif changed("m"): await reserve(item)'},
    ),
    (
        {"charge": "bill", "body": BODY.replace("charge", "bill")},
        ("mismatch", '@step(name="charge")'),
        {"options": '(name="charge")'},
    ),
    ({"body": "await Cart(item).fill()"}, ("mismatch", "@buy.previous"), KEPT),
    ({"body": "raise TerminalError(item)"}, ("mismatch", "@buy.previous"), KEPT),
    ({"body": "raise KeyError(item)"}, ("exception", "@buy.previous"), KEPT),
    ({"item": "Literal['tea']"}, ("input", "async def buy_v1("), KEPT),
    ({"result": "Literal['tea']"}, ("result", "def reserve(...) ->"), {"result": "int | str"}),
    ({"name": "order"}, ("handler", '@shop.handler(name="buy")'), {"name": "buy"}),
    ({"services": "Cart"}, ("handler", 'Service("Shop")'), {"services": "shop, Cart"}),
    (
        {"body": f"{BODY}\nawait audit()"},
        ("signal", 'if changed("NAME"):'),
        {"body": f'{BODY}\nif changed("audit"): await audit()'},
    ),
    ({"signal": "accepted"}, ("signal", "@buy.previous"), KEPT),
    ({"body": BODY.replace("900", "450")}, ("arguments", "@buy.previous"), KEPT),
]


def load_release(file, body=BODY, **edits):
    """Writes an edited program to a new file, and returns its globals."""
    parts = {**FIRST_RELEASE, **edits, "body": body.replace("\n", "\n    ")}
    file.write_text(SOURCE.format(**parts))
    # With `runpy`, Python 3.15 would warn about the missing loader in every traceback.
    spec = spec_from_file_location("checked_shop", file)
    module = module_from_spec(spec)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, spec.name, module)
        spec.loader.exec_module(module)
    return vars(module)

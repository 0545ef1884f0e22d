"""A test does little for handlers that it doesn't call, but always sees the current program."""

import sys
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

from perdure import Service
from perdure.embed import manifest_reader
from perdure.sdk.serving import loaded_code
from perdure.testing import Durable

CALLS_PER_HANDLER_MAX = 55  # describing a handler from scratch takes several hundred


@dataclass
class Parcel:
    grams: int


def declare(name: str, hint: Any = Parcel, **options: Any) -> Any:
    async def ship(parcel: hint) -> int:
        return 1

    service = Service(name, elsewhere=True)
    return service.handler(**options)(ship)


def read_handler(durable: Durable, ship: Any) -> dict[str, Any]:
    """Returns what the test's engine has registered for a handler."""
    durable.serve(ship.service)
    durable._do(durable._open(None))
    found: dict[str, Any] = durable._do(durable._read(f"/services/{ship.service_name}"))
    return found["handlers"][0]


def count_calls(handlers: list[Any]) -> int:
    """Returns the number of Python calls that a repeated test makes on its own thread."""
    count = 0

    def note(_: object, event: str, __: object) -> None:
        nonlocal count
        count += event == "call"

    for profile in (None, note):
        sys.setprofile(profile)
        try:
            with Durable() as durable:
                durable.serve(*(each.service for each in handlers))
                assert durable.run(handlers[0], Parcel(1)).result == 1
        finally:
            sys.setprofile(None)
    return count


def count_parsed(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    parsed, parse = list[object](), manifest_reader.check_response
    monkeypatch.setattr(manifest_reader, "check_response", lambda *a: parsed.append(a) or parse(*a))
    return parsed


@pytest.mark.slow
def test_unused_handler_costs_a_test_few_calls():
    handlers = [declare("Depot")]
    small = count_calls(handlers)
    for number in range(200):
        handlers[0].service.handler(name=f"ship{number}")(handlers[0].function)
    assert (count_calls(handlers) - small) / 200 < CALLS_PER_HANDLER_MAX


def test_manifest_is_parsed_again_only_if_it_has_changed(monkeypatch):
    parsed = count_parsed(monkeypatch)
    for hint, name in ((int, "integer"), (int, "integer"), (str, "string")):
        with Durable() as durable:
            registered = read_handler(durable, declare("ChangingDepot", hint))
            assert registered["input_json_schema"] == {"type": name}
    assert len(parsed) == 2


def test_edited_service_does_not_reach_the_next_test(monkeypatch):
    parsed, ship = count_parsed(monkeypatch), declare("EditedDepot")
    with Durable() as durable:
        before = read_handler(durable, ship)
        shared = msgspec.to_builtins(manifest_reader._last[1])
        edit, headers = b'{"public": false}', {"content-type": "application/json"}
        durable._do(durable._engine.admin.request("PATCH", "/services/EditedDepot", edit, headers))
    assert msgspec.to_builtins(manifest_reader._last[1]) == shared
    with Durable() as durable:
        assert read_handler(durable, ship) == before
    assert len(parsed) == 1


def test_repeated_test_does_not_scan_the_imported_modules():
    ship, scans = declare("ScannedDepot"), []
    for _ in range(3):  # the first test may import more
        with Durable() as durable:
            read_handler(durable, ship)
        scans.append(loaded_code._scanned)
    assert scans[1] is scans[2]

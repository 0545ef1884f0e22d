"""The server refuses a state value or a promise's value only if the worker couldn't read it."""

import json
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest
from msgspec.structs import replace

from perdure import Object, State, Workflow, handler, mapping, promise, state
from perdure.node.registry.digests import with_digest
from perdure.node.registry.model import Service, ServiceType
from perdure.node.registry.value_check import explain_state_name, find_value_problem
from perdure.sdk.serving.manifest import make_manifest


@dataclass
class Bill:
    cents: int = 0


HINTS = [
    *(int, bool, float, str, bytes, bytes | None, int | None, int | str, None, Any, Decimal),
    *(datetime, timedelta, list[int], dict[str, Any], list[bytes], Bill, Bill | None),
]
VALUES = [
    *(b"", b"null", b"5", b"5.0", b'"5"', b"true", b"NaN", b"yes", b"\xff\x00", b"9" * 5000),
    *(b"\xef\xbb\xbf5", b'"\\ud83d"', b'"P1Y"', b'"2026-01-31T12:00:00"', b"[1]", b'["AQ=="]'),
    *(b"{}", b'{"cents": "1"}', b'{"removed": 1}'),
]


def declare(hint: Any) -> Any:
    class Flow(Workflow, elsewhere=True):
        value: State[hint] = state(None, name="stored")  # type: ignore[valid-type]
        answer = promise(hint)

        @handler
        async def run(self) -> None: ...

    return Flow


def register(flow: Any, codec: Any = None) -> Service:
    (declared,) = json.loads(make_manifest([flow], 4, is_streaming=True, codec=codec))["services"]
    return Service("Flow", ServiceType.WORKFLOW, {}, metadata=declared.get("metadata", {}))


@pytest.mark.parametrize("hint", HINTS)
def test_refused_value_is_unreadable(hint):
    flow = declare(hint)
    service = register(flow)
    for kind, field in (("state", flow.value), ("promises", flow.answer)):
        for value in VALUES:
            if problem := find_value_problem([service], kind, field.name, value):
                with pytest.raises(ValueError):
                    field.codec.decode(value)
                    pytest.fail(f"the worker reads {value!r}, but the server reports: {problem}")


@pytest.mark.parametrize("value", [b"", b"null", b'"true"', b"1", b"True"])
def test_mistyped_value_is_refused(value):
    service = register(declare(bool))
    assert find_value_problem([service], "promises", "answer", value)
    assert find_value_problem([service], "state", "stored", value)


def test_value_of_an_unknown_type_is_accepted():
    typed, older = register(declare(bool)), register(declare(str))
    encoded = register(declare(bool), codec=object())
    for revisions in ([], [encoded], [typed, older], [typed, replace(typed, metadata={})]):
        assert not find_value_problem(revisions, "promises", "answer", b'"yes"')
    assert not find_value_problem([typed], "state", "other", b'"yes"')
    assert not find_value_problem([typed], "state", "stored", b"\xffPE1encrypted")


def test_undefined_annotation_does_not_prevent_registration():
    class Flow(Workflow, elsewhere=True):
        value: "State[Undefined]" = state(None)  # noqa: F821

        @handler
        async def run(self) -> None: ...

    assert not find_value_problem([register(Flow)], "state", "value", b"?")


def test_older_worker_declares_the_same_service():
    service = register(declare(bool))
    assert with_digest(service).digest == with_digest(replace(service, metadata={})).digest


def test_entry_of_a_mapping_is_checked():
    class Shelf(Object, elsewhere=True):
        parts = mapping(int, prefix="p")
        picture = state(b"")

    service = register(Shelf)
    assert find_value_problem([service], "state", "p1", b'"5"')
    assert not find_value_problem([service], "state", "p1", b"5")
    assert not find_value_problem([service], "state", "picture", b"not JSON")


@pytest.mark.slow
def test_refused_value_of_a_model_is_unreadable():
    import pydantic

    model = pydantic.create_model("Invoice", cents=(int, 0))
    for hint in (model, model | None, list[model], model | Bill, pydantic.PositiveInt):
        test_refused_value_is_unreadable(hint)


def test_state_name_is_unknown_only_if_no_field_reads_it() -> None:
    class Account(Object, elsewhere=True):
        balance = state(0)
        cards = mapping(int)

        @handler
        async def close(self) -> None: ...

    known = [register(Account)]
    assert "did you mean 'balance'?" in str(explain_state_name(known, "balanse"))
    assert explain_state_name(known, "balance") is None
    assert explain_state_name(known, f"{vars(Account)['cards'].prefix}visa") is None
    assert explain_state_name([replace(known[0], metadata={})], "balanse") is None

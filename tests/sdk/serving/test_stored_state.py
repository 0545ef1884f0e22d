"""The check warns if a field of a stored type seems to have been renamed."""

from dataclasses import make_dataclass

import pytest

from perdure import Object, handler, mapping, state
from perdure.proto.check import StoredState
from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.serving.check.stored_state import StateCheck


@pytest.mark.parametrize("name", ["balance", "history/1"])
@pytest.mark.parametrize(
    ("fields", "is_reported"),
    [(["amount", "fee"], True), (["cents", "fee", "tax"], False), (["cents"], False)],
)
def test_renamed_field_of_a_stored_type_is_a_warning(name, fields, is_reported):
    kind = make_dataclass("Balance", [(each, int, 0) for each in fields])

    class CheckedWallet(Object):
        balance = state(factory=kind)
        history = mapping(kind)

        @handler
        async def close(self) -> None: ...

    stored = StoredState(
        service="CheckedWallet", key="a", name=name, value=b'{"cents":500,"fee":1}'
    )
    found = StateCheck(CheckedWallet, Payloads(), hides_names=False).read(stored)
    assert (found is not None) == is_reported
    if found is not None:
        _, problem = found
        assert problem.is_harmless
        assert "cents was removed and amount was added" in problem.text
        assert "cents" not in problem.redacted

"""The constraints in a parameter's annotation apply to new calls."""

from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Literal

import msgspec
import pytest
from pydantic import Field, PositiveInt, StringConstraints

from perdure import Service, TerminalError, continue_as_new, signal, step

NOW = datetime(2024, 1, 1, tzinfo=UTC)


def serve(durable, hint, default=None):
    service = Service("Constrained", elsewhere=True)

    @service.handler
    async def withdraw(amount: hint = default) -> str:
        await step(str)()
        return await signal("receipt", str)

    durable.serve(service)
    return withdraw


@pytest.mark.parametrize(
    ("hint", "valid", "invalid"),
    [
        (PositiveInt, 1, -5),
        (Annotated[int | None, Field(le=9, description="cents")], 9, 10),
        (Annotated[Decimal, Field(gt=0)], Decimal("0.5"), Decimal(0)),
        (Annotated[int, msgspec.Meta(multiple_of=5)], 10, 11),
        (Annotated[str, StringConstraints(pattern="^[a-z]+$")], "tea", "../tea"),
        (Annotated[list[int], Field(min_length=1)], [1], []),
        (set[PositiveInt], {1}, {1, 0}),
        (tuple[PositiveInt, ...], (1, 2), (1, 0)),
        (dict[str, PositiveInt], {"tea": 1}, {"tea": 0}),
        (PositiveInt | str, "all", None),
        (Annotated[int | Literal["all"], Field(gt=0)], "all", 0),
        (Annotated[Decimal, Field(ge=0.01)], Decimal("0.01"), Decimal("0.009")),
        (Annotated[Decimal, Field(multiple_of=0.01)], Decimal("1.23"), Decimal("1.234")),
        (Annotated[float, Field(multiple_of=0.1)], 0.3, 0.35),
        (Annotated[str, msgspec.Meta(pattern="^(?!admin)")], "tea", "admin"),
        (Annotated[datetime, Field(gt=datetime(2020, 1, 1))], NOW, NOW.replace(year=2019)),
        (Annotated[int, SimpleNamespace(metadata=None, gt=5)], 1, None),
    ],
)
def test_violation_is_rejected(durable, hint, valid, invalid):
    withdraw = serve(durable, hint)
    for args in [valid], [None], []:
        assert not durable.start(withdraw, *args).has_ended
    if invalid is not None:
        with pytest.raises(TerminalError, match="amount: ") as caught:
            _ = durable.start(withdraw, invalid).result
        assert caught.value.code == 400


def test_default_may_violate_the_constraint(durable):
    assert not durable.start(serve(durable, PositiveInt, 0)).has_ended


def test_invocation_that_has_begun_ignores_a_new_constraint(durable):
    run = durable.start(serve(durable, int), -5)
    serve(durable, PositiveInt)
    run.signal("receipt", "paid")
    assert run.result == "paid"


def test_next_run_may_violate_the_constraint(durable):
    service = Service("Countdown", elsewhere=True)

    @service.handler
    async def count(remaining: PositiveInt) -> str:
        return continue_as_new(remaining - 1) if remaining else "done"

    durable.serve(service)
    assert durable.run(count, 2).result == "done"

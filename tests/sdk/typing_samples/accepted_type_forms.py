"""Functions that take a type accept any type expression, and infer a precise result."""

from fractions import Fraction
from typing import Annotated, Literal, assert_type

from perdure import Workflow, awakeable, mapping, promise, register_type, running, signal, sync


class Review(Workflow):
    verdict = promise(Literal["yes", "no"])
    scores = mapping(int | str)

    async def read(self) -> None:
        assert_type(await self.verdict, Literal["yes", "no"])
        assert_type(await self.scores.get("ada"), int | str | None)
        assert_type(await signal("x", int | None), int | None)
        assert_type(await signal("x", Literal["a", "b"]), Literal["a", "b"])
        assert_type(await signal("x", list[int]), list[int])
        assert_type(await signal("x", Annotated[int, "pages"]), int)
        assert_type(await awakeable(list[int] | None), list[int] | None)
        assert_type(await running("id", int | None).result(), int | None)


class SyncReview(sync.Workflow):
    verdict = sync.promise(bool | None)
    scores = sync.mapping(int | str)

    def read(self) -> None:
        assert_type(self.scores.get("ada"), int | str | None)
        assert_type(sync.signal("x", int | None), int | None)
        assert_type(sync.awakeable(Literal["a"]).result(), Literal["a"])
        assert_type(sync.running("id", int | None).result(), int | None)


register_type(Fraction, stored_as=int | str, encode=str, decode=lambda stored: Fraction(stored))

"""Fields of models that weren't given stay so: a PATCH must not overwrite what it doesn't name."""

import json
from dataclasses import dataclass
from math import inf
from typing import Annotated, Any
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, BaseModel, Field, RootModel, SecretStr, TypeAdapter
from typing_extensions import TypedDict

from perdure import Object, Service, handler, signal, state, step
from perdure.sdk.serialization.codecs import codec_for
from perdure.sdk.serialization.signature import encode_result
from perdure.testing import Durable


class Patch(BaseModel):
    name: str | None = None
    age: int | None = None


class Account(BaseModel, serialize_by_alias=True):
    id: UUID = Field(default_factory=uuid4)
    owner: Patch = Field(default=Patch(name="nobody"), alias="Owner")
    notes: dict[str, Any] = {}
    limit: float = inf
    password: SecretStr = SecretStr("none")


class Loose(BaseModel):
    """None is the default, though the types lack it."""

    name: str = None
    age: Annotated[int, AfterValidator(abs)] = None
    patch: Patch = None


class Picture(BaseModel):
    content: bytes
    title: str = ""


@dataclass
class Change:
    patch: Patch


class Changes(TypedDict):
    first: Patch
    second: Patch


def _find_given(hint: Any, value: Any) -> Any:
    return TypeAdapter(hint).dump_python(value, exclude_unset=True)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Patch, Patch()),
        (Patch, Patch(name=None)),
        (Patch | None, Patch(age=3)),
        (list[Patch], [Patch(name="a"), Patch(age=None), Patch(name="b", age=1)]),
        (dict[int, tuple[str, Patch]], {2: ("a", Patch(age=1)), 1: ("b", Patch())}),
        (RootModel[list[Patch]], RootModel[list[Patch]]([Patch(age=1)])),
        (list[Loose], [Loose(), Loose(name="a"), Loose(age=1, patch=Patch(age=2))]),
        (Change, Change(Patch(age=1))),
        (Changes, {"second": Patch(age=1), "first": Patch(name="a")}),
        (Account, Account(Owner=Patch(age=1), password="secret")),
        (Account, Account(notes={'a"\t:': 'b"\t:', "\t": 1, "\\t": 2})),
        (list[Picture], [Picture(content=b"a"), Picture(content=b"b", title="")]),
    ],
)
def test_unset_fields_come_back_unset(hint: Any, value: Any) -> None:
    codec = codec_for(hint)
    content, returned = codec.record(value)
    for found in returned, codec.decode(content):
        assert found == value
        assert _find_given(hint, found) == _find_given(hint, value)


def test_other_programs_and_later_defaults_get_all_fields() -> None:
    class Later(BaseModel):
        city: str = "Rome"
        age: int | None = 18
        name: str | None = "nobody"

    content = codec_for(Patch).encode(Patch(name="Ada"))
    assert json.loads(content) == {"name": "Ada", "age": None}
    found = codec_for(Later).decode(content)
    assert (found, found.model_fields_set) == (Later(name="Ada", age=None), {"name"})


def test_result_of_a_handler_is_usual_json() -> None:
    assert encode_result(codec_for(Patch), print, Patch(age=1)) == b'{"name":null,"age":1}'
    assert encode_result(codec_for(bytes), print, b'"\t:') == b'"\t:'


def test_patch_stays_one_on_its_way(durable: Durable) -> None:
    users = Service("Users", elsewhere=True)

    class User(Object, elsewhere=True):
        patches = state(factory=list[Patch])

        @handler
        async def add(self, patch: Patch, reason: str) -> None:
            self.patches.append(patch)

        @handler
        async def read(self) -> list[dict[str, Any]]:
            return [each.model_dump(exclude_unset=True) for each in self.patches]

    @step
    def check(patch: Patch) -> Patch:
        return patch

    @users.handler
    async def change(patch: Patch) -> None:
        await User("ada").add(await check(patch), "first")
        for each in await signal("more", list[Patch]):
            await User("ada").add(each, "later")

    durable.serve(users, User, replay="each")
    durable.run(change, Patch(age=36)).signal("more", [Patch(name=None)])
    assert durable.run(User("ada").read).result == [{"age": 36}, {"name": None}]

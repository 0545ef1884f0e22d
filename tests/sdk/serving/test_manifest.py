"""What services say about themselves at discovery."""

import gc
import weakref
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from perdure import Object, Retry, Service, Workflow, handler, register_type
from perdure.sdk.serving.manifest import make_manifest
from perdure.sdk.serving.payload_descriptions import describe_payloads
from perdure.sdk.steps.step_options import DeclaredSteps


def describe(service: Any, version: int = 4) -> dict[str, Any]:
    (found,) = msgspec.json.decode(make_manifest([service], version, is_streaming=True))["services"]
    return dict(found)


def test_input_and_output() -> None:
    service = Service("Files", elsewhere=True)

    @service.handler
    async def upload(content: bytes) -> int:
        return len(content)

    @service.handler
    async def rename(old: str, new: str = "copy") -> None: ...

    @service.handler
    async def count() -> int:
        return 0

    upload_, rename_, count_ = describe(service)["handlers"]
    assert upload_["input"] == {"required": False, "contentType": "*/*"}
    assert upload_["output"]["jsonSchema"] == {"type": "integer"}
    assert rename_["input"]["required"]
    assert rename_["input"]["jsonSchema"]["required"] == ["old"]
    assert "input" not in count_


def test_options_that_the_version_has() -> None:
    class Cart(Object, elsewhere=True, retention=timedelta(hours=1), retry=Retry(tries=3)):
        """A cart."""

        @handler(shared=True, private=True)
        async def total(self) -> int:
            return 0

    cart = describe(Cart)
    assert (cart["ty"], cart["documentation"]) == ("VIRTUAL_OBJECT", "A cart.")
    assert (cart["idempotencyRetention"], cart["retryPolicyMaxAttempts"]) == (3_600_000, 3)
    assert (cart["handlers"][0]["ty"], cart["handlers"][0]["ingressPrivate"]) == ("SHARED", True)
    assert set(describe(Cart, version=1)) == {"name", "ty", "handlers"}


@pytest.mark.parametrize(("own", "expected_ms"), [(None, 60_000), (5, 5_000), (0, 0)])
def test_run_inherits_the_retention_of_its_workflow(own: int | None, expected_ms: int) -> None:
    class Review(Workflow, elsewhere=True, retention=60):
        @handler(retention=own)
        async def run(self) -> None: ...

        @handler
        async def approve(self) -> None: ...

    handlers = {each["name"]: each for each in describe(Review)["handlers"]}
    assert handlers["run"]["workflowCompletionRetention"] == expected_ms
    assert "workflowCompletionRetention" not in handlers["approve"]


def test_shared_pools_are_metadata(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DeclaredSteps, "any_at_most_once", False)  # other test modules declare some
    service = Service("Model", elsewhere=True)

    @service.handler(pools="@model/{input:/tenant}")
    async def one(tenant: str) -> None: ...

    @service.handler(pools=["@model", "@all/{service}"], metadata={"team": "a"})
    async def several() -> None: ...

    declared = [each["metadata"] for each in describe(service)["handlers"]]
    assert all(each.pop("perdure.input") for each in declared)
    assert declared[0].pop("perdure.input-outlines")
    assert declared == [
        {"perdure.pool": "@model/{input:}"},
        {"perdure.pool": "@model @all/{service}", "team": "a"},
    ]


def test_schema_follows_a_later_registration_of_its_type() -> None:
    class Weight: ...

    register_type(Weight, stored_as=int, encode=lambda _: 1, decode=lambda _: Weight())
    service = Service("Scales", elsewhere=True)

    @service.handler
    async def weigh() -> Weight:
        return Weight()

    assert describe(service)["handlers"][0]["output"]["jsonSchema"]["type"] == "integer"
    register_type(Weight, stored_as=str, encode=lambda _: "1", decode=lambda _: Weight())
    assert describe(service)["handlers"][0]["output"]["jsonSchema"]["type"] == "string"


@pytest.mark.slow
def test_description_is_freed_with_its_handler() -> None:
    service = Service("Scales", elsewhere=True)

    @service.handler
    async def weigh(grams: int) -> None: ...

    describe_payloads(weigh)
    reference = weakref.ref(weigh)
    del service, weigh
    gc.collect()
    assert reference() is None

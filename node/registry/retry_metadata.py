"""Retry options that are declared in metadata, because Restate's manifest can't express them."""

from collections.abc import Iterable, Mapping
from typing import Annotated

import msgspec

from perdure.core.errors import BadRequest
from perdure.node.registry.model import InvocationRetryPolicy, Service


class _Declared(
    msgspec.Struct, rename={"total_ms": "perdure.retry.total-ms", "jitter": "perdure.retry.jitter"}
):
    total_ms: Annotated[int, msgspec.Meta(ge=0)] | None = None
    jitter: Annotated[float, msgspec.Meta(ge=0, le=1)] | None = None


def with_metadata(
    policy: InvocationRetryPolicy, metadata: Mapping[str, str]
) -> InvocationRetryPolicy:
    """Returns a copy of ``policy`` with the time limit and jitter declared in ``metadata``.

    If either value is invalid, ``policy`` is returned unchanged.
    """
    try:
        declared = msgspec.convert(metadata, _Declared, strict=False)
    except msgspec.ValidationError:
        return policy  # an older node registered the service without validating it
    return msgspec.structs.replace(policy, total_ms=declared.total_ms, jitter=declared.jitter)


def check_declared(services: Iterable[Service]) -> None:
    """Checks the retry options of services that are being registered.

    Raises:
        BadRequest: A value is invalid.
    """
    for service in services:
        for metadata in (service.metadata, *(each.metadata for each in service.handlers.values())):
            try:
                msgspec.convert(metadata, _Declared, strict=False)
            except msgspec.ValidationError as error:
                raise BadRequest(f"the metadata of {service.name} is invalid: {error}") from error

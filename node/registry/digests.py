"""Content hashes for comparing service declarations.

All workers with the same code and settings must produce the same digest. The digest therefore
excludes JSON schema defaults and examples, which are often computed at import time, for example
with ``datetime.now()``.
"""

import json
from hashlib import sha256
from typing import Any

import msgspec
from msgspec.structs import replace

from perdure.node.registry import input_history
from perdure.node.registry.model import Handler, Options, Service
from perdure.proto.definition_stamps import GUARDS_METADATA
from perdure.proto.input_outlines import VALUE_OUTLINES_METADATA
from perdure.proto.step_marks import AT_MOST_ONCE_METADATA

_DIGITS = 16
_SAMPLE_VALUES = frozenset({"default", "example", "examples"})


def with_digest(service: Service) -> Service:
    """Returns a copy of a newly discovered service, with its ``digest`` field computed."""
    return replace(service, digest=_digest(service))


def is_same_declaration(registered: Service, declared: Service) -> bool:
    """Returns whether a service's declaration is unchanged since it was registered.

    Args:
        registered: The stored revision, whose settings an operator may have overridden.
        declared: The service from the new manifest, as returned by ``with_digest``.
    """
    if registered.digest:
        return registered.digest == declared.digest
    # Services registered by older releases have no stored digest.
    return _digest(_without_overridable(registered)) == _digest(_without_overridable(declared))


def _digest(service: Service) -> str:
    handlers = {name: _normalize(handler) for name, handler in service.handlers.items()}
    metadata = dict(service.metadata)
    metadata.pop(VALUE_OUTLINES_METADATA, None)  # older workers omit it for the same code
    content = replace(
        service, handlers=handlers, metadata=metadata, revision=1, digest="", stands_in_for=""
    )
    return sha256(msgspec.msgpack.encode(content, order="sorted")).hexdigest()[:_DIGITS]


def _normalize(handler: Handler) -> Handler:
    metadata = dict(handler.metadata)
    metadata.pop(input_history.METADATA, None)  # its checksum covers the sample values
    metadata.pop(GUARDS_METADATA, None)  # older workers omit it for the same code
    metadata.pop(AT_MOST_ONCE_METADATA, None)  # it depends on what a worker has imported so far
    return replace(
        handler,
        input=replace(handler.input, json_schema=_normalize_schema(handler.input.json_schema)),
        output=replace(handler.output, json_schema=_normalize_schema(handler.output.json_schema)),
        metadata=metadata,
    )


def _normalize_schema(schema: bytes | None) -> bytes | None:
    if schema is None:
        return None
    return json.dumps(json.loads(schema, object_hook=_without_samples), sort_keys=True).encode()


def _without_samples(members: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in members.items() if name not in _SAMPLE_VALUES}


def _without_overridable(service: Service) -> Service:
    """Returns a copy without the settings that ``edits.patch_service`` can override."""
    handlers = {
        name: replace(each, options=replace(each.options, workflow_completion_retention_ms=None))
        for name, each in service.handlers.items()
    }
    options = Options(
        lazy_state=service.options.lazy_state,
        preloaded_keys=service.options.preloaded_keys,
        retry=service.options.retry,
    )
    return replace(service, handlers=handlers, public=True, options=options, declared={})

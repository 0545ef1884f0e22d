"""Refuses a hand-written input with a misspelled argument, which its handler would ignore."""

import json

from perdure.access.permissions import Permission
from perdure.admin.api.http.requests import Request
from perdure.core.errors import BadRequest
from perdure.node.registry.model import Service
from perdure.proto.definition_stamps import PREVIOUS_METADATA
from perdure.proto.input_schema import InputSchema
from perdure.proto.input_values import TEMPLATE_INPUT_BYTES_MAX


def check_spelling(request: Request, service: Service, key: str | None, name: str | None) -> None:
    """Checks the input of a call to the handler ``name``. Other problems are left to the ingress.

    Raises:
        BadRequest: The input has an unknown name that resembles a declared one that it lacks.
    """
    handler = service.handlers.get(name or "")
    if (
        handler is None
        or PREVIOUS_METADATA in handler.metadata  # another definition may declare the name
        or len(request.body) > TEMPLATE_INPUT_BYTES_MAX
        or not request.caller.may(Permission.CALL, service.name, name, key)
    ):
        return
    schema = InputSchema(json.loads(handler.input.json_schema or b"{}"))
    has_several = "," in handler.metadata.get("perdure.input", "").partition(":")[0]
    try:
        value = json.loads(request.body)
        unknown = schema.find_unknown(value, schema.find_roots(value, has_several=has_several))
        found = next((each for each in unknown if each.intended is not None), None)
    except (ValueError, RecursionError):  # the input may be empty, or encoded with a codec
        return
    if found is not None:
        raise BadRequest(f"unknown argument {found.path!r} (did you mean {found.intended!r}?)")

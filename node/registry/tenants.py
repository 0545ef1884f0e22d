"""Reads which context variables identify a service's tenants. See ``core/tenants.py``."""

from collections.abc import Iterable

import msgspec

from perdure.core.errors import BadRequest
from perdure.core.tenants import CONTEXT_PREFIX, TENANT_METADATA, Values
from perdure.node.registry.model import Service


def tenant_variables(service: Service) -> Values:
    """Returns the headers of a service's tenant variables, each with its default value."""
    try:
        return _parse(service)
    except BadRequest:
        return ()  # an older node registered the service without validating it


def check_declared(services: Iterable[Service]) -> None:
    """Checks the tenant variables of services that are being registered.

    Raises:
        BadRequest: A declaration is invalid.
    """
    for service in services:
        _parse(service)


def _parse(service: Service) -> Values:
    if (text := service.metadata.get(TENANT_METADATA)) is None:
        return ()
    problem = f"the metadata {TENANT_METADATA} of {service.name} is invalid"
    try:
        defaults = msgspec.json.decode(text, type=dict[str, str])
    except msgspec.DecodeError as error:
        raise BadRequest(f"{problem}: {error}") from error
    for header in defaults:
        if not header.startswith(CONTEXT_PREFIX) or header != header.lower():
            raise BadRequest(f"{problem}: {header!r} must be {CONTEXT_PREFIX}NAME, in lower case")
    return tuple(sorted(defaults.items()))

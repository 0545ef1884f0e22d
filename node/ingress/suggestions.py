"""Errors for unknown services and handlers, which suggest what the caller may have meant.

Only names that the caller could call are suggested, so a typo never reveals a private service or
one that the caller has no permission for.
"""

import re
from collections.abc import Collection, Iterator
from difflib import get_close_matches

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.core.errors import NotFound
from perdure.node.ingress.routes import OTHER_PORT, Call
from perdure.node.registry.catalogue import Catalogue

_ADMIN_PREFIX = re.compile(r"ui|v\d|deployments|invocations|services|subscriptions|kafka-clusters")
_SIMILARITY_MIN = 0.75  # anything lower suggests unrelated names
_COMPARED_MAX = 100  # with more names, fuzzy matching would make a 404 cost more than a call


def unknown_service(name: str, catalogue: Catalogue, caller: Caller) -> NotFound:
    problem = f"there is no service {name!r}"
    usual = "start its program, or register its deployment"
    for meant in _find_similar(name, catalogue.registry.latest):
        if caller.has_partial_access(Permission.CALL, meant) and _public_handlers(catalogue, meant):
            return NotFound(f"{problem}: did you mean {meant!r}? If not, {usual}")
    if _ADMIN_PREFIX.fullmatch(name):
        return NotFound(f"{problem}. {OTHER_PORT}")
    return NotFound(f"{problem}: {usual}")


def unknown_handler(call: Call, catalogue: Catalogue, caller: Caller) -> NotFound:
    problem = f"service {call.service!r} has no handler {call.handler!r}"
    for meant in _find_similar(call.handler, _public_handlers(catalogue, call.service)):
        if caller.may(Permission.CALL, call.service, meant, call.key):
            return NotFound(f"{problem}: did you mean {meant!r}?")
    return NotFound(f"{problem}: list its handlers with `perdure services describe {call.service}`")


def _public_handlers(catalogue: Catalogue, name: str) -> list[str]:
    service = catalogue.service(name)
    routes = [catalogue.latest(name, each) for each in service.handlers] if service else []
    return [route.handler.name for route in routes if route and route.effective.public]


def _find_similar(name: str, known: Collection[str]) -> Iterator[str]:
    """Yields the known names that resemble ``name`` in any letter case, closest first."""
    close = [name.lower()]
    if len(known) <= _COMPARED_MAX:
        lowered = {each.lower() for each in known}
        close = get_close_matches(name.lower(), lowered, _COMPARED_MAX, _SIMILARITY_MIN)
    for match in close:
        yield from (each for each in known if each.lower() == match)

"""Route definitions and the router for the admin API.

Routes also carry their documentation, from which the OpenAPI document and docs/admin-api.md are
generated. The whole API is mounted both at the root and under ``/v2`` to ``/v5``. Endpoints handle
the differences between versions themselves.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from inspect import getdoc
from typing import Any, Generic, Required, TypedDict, TypeVar
from urllib.parse import parse_qsl, unquote

import msgspec

from perdure.access.permissions import Permission, PublicAccess
from perdure.admin.api.http.parameters import Parameter
from perdure.core.errors import BadRequest, MethodNotAllowed, NotFound
from perdure.core.ids import PartitionId
from perdure.web.header_fields import decode_text

E_co = TypeVar("E_co", covariant=True)

VERSION_MIN = 2
VERSION_MAX = 5
# An object key is the only path parameter that may be empty.
_EMPTY_ALLOWED = "{key}"
NO_ROUTE = "there is nothing at"
"""The start of the error message for an unknown path. Nodes of other releases match on it."""
_PREFIXES = {f"v{version}": version for version in range(VERSION_MIN, VERSION_MAX + 1)}


class Success(msgspec.Struct, frozen=True):
    """Documents one of a route's successful responses."""

    status: int
    body: type | None = None
    # The published description. Defaults to the first line of the body type's docstring.
    meaning: str = ""
    # Set only if the body isn't JSON.
    media_type: str = ""

    def describe(self) -> str:
        return self.meaning or (_first_line(self.body) if self.body is not None else "Done.")


class Routing(msgspec.Struct, frozen=True):
    """A rule that selects the partition whose leader handles a request."""

    # Takes the path parameters, the query and the number of partitions. Returns None if the node
    # that received the request handles it, and raises BadRequest if a value is invalid.
    select: Callable[[Mapping[str, str], Mapping[str, str], int], PartitionId | None]
    # Query parameters that the rule adds to its route.
    query: tuple[Parameter[Any], ...] = ()
    # How much longer than usual the leader may take to respond.
    extra_wait_ms: int = 0


@dataclass(frozen=True, slots=True)
class Route(Generic[E_co]):
    """Maps a method and path to an endpoint, and holds the operation's documentation."""

    method: str
    # The path. A segment in braces is a named parameter that matches any text.
    pattern: str
    endpoint: E_co
    _: KW_ONLY
    # The permission that callers need, which is enforced by ``permissions.py``.
    permission: Permission | PublicAccess
    # True if a permission that is restricted to some services is enough, because the endpoint
    # checks each service itself or doesn't involve any.
    is_filtered: bool = False
    # Selects the leader that handles a request. By default, the receiving node handles it.
    routing: Routing | None = None
    body: type | None = None
    # True if the endpoint passes the body or query through, so no field counts as unknown.
    has_raw_body: bool = False
    has_raw_query: bool = False
    query: tuple[Parameter[Any], ...] = ()
    # The body type of a 200 response, or a description of every successful response.
    returns: type | tuple[Success, ...] = ()
    # Error statuses, other than those that any request can return.
    errors: tuple[int, ...] = ()
    # Defaults to the first line of the endpoint's docstring.
    summary: str = ""
    # The OpenAPI operation ID. Defaults to the endpoint's name.
    id: str = ""
    group: str = ""
    # Set if the route belongs to only this version of the API.
    only: int | None = None
    is_deprecated: bool = False

    @property
    def operation_id(self) -> str:
        return self.id or getattr(self.endpoint, "__name__", "")

    def describe(self) -> str:
        """Returns the route's summary, which defaults to the start of the endpoint's docstring."""
        return self.summary or _first_line(self.endpoint)

    @property
    def successes(self) -> tuple[Success, ...]:
        """The route's documented success responses."""
        return self.returns if isinstance(self.returns, tuple) else (Success(200, self.returns),)


class RouteOptions(TypedDict, total=False):
    """The keyword arguments of ``Route``, as accepted by ``Routes.add``."""

    group: str
    permission: Required[Permission | PublicAccess]
    is_filtered: bool
    routing: Routing
    body: type
    has_raw_body: bool
    has_raw_query: bool
    query: tuple[Parameter[Any], ...]
    returns: type | tuple[Success, ...]
    errors: tuple[int, ...]
    summary: str
    id: str
    only: int
    is_deprecated: bool


class Match(msgspec.Struct, Generic[E_co], frozen=True):
    """The route that matched a request, with its path and query parameters."""

    route: Route[E_co]
    version: int
    parameters: dict[str, str]
    query: dict[str, str]

    def partition(self, partition_count: int) -> PartitionId | None:
        """Returns the partition whose leader must handle the request, or None if any node can.

        Raises:
            BadRequest: The ID or the partition number in the request is invalid.
        """
        routing = self.route.routing
        if routing is None:
            return None
        return routing.select(self.parameters, self.query, partition_count)


class Router(Generic[E_co]):
    """Looks up routes by method and path. Every pattern must start with a literal segment."""

    def __init__(self, routes: Sequence[Route[E_co]]) -> None:
        self._fixed: dict[str, list[Route[E_co]]] = {}  # routes without parameters, by path
        self._routes: dict[tuple[int, str], list[tuple[Route[E_co], list[str]]]] = {}
        for route in routes:
            path = route.pattern.strip("/")
            pattern = path.split("/")
            if "{" in path:
                self._routes.setdefault((len(pattern), pattern[0]), []).append((route, pattern))
            else:
                self._fixed.setdefault(path, []).append(route)

    def match(self, method: str, target: str) -> Match[E_co]:
        """Returns the route that matches a request.

        Raises:
            NotFound: No route has this path.
            BadRequest: The path or query is malformed.
            MethodNotAllowed: The path doesn't support this method.
        """
        path, _, query = decode_text(target.encode("latin-1", "replace")).partition("?")
        segments = path.split("/")[1:]
        version = 0
        if segments and segments[0] in _PREFIXES:
            version = _PREFIXES[segments[0]]
            segments = segments[1:] or [""]
        elif segments and segments[0] == "v1":
            raise BadRequest(f"admin API v1 is not served: use v{VERSION_MIN} to v{VERSION_MAX}")
        route_method = "GET" if method == "HEAD" else method
        matches = self._find(segments)
        # Literal segments take precedence: `/deployments/bulk-delete` is not a deployment.
        fewest = min((len(parameters) for _, parameters in matches), default=0)
        allowed: set[str] = set()
        for route, parameters in matches:
            if len(parameters) > fewest:
                continue
            if route.method == route_method:
                values = _parse_query(query)
                # Browsers remove `.` and `..` segments from paths, even if they are encoded, so
                # such keys must be passed in the query.
                if parameters.get("key") == "" and "key" in values:
                    parameters["key"] = values["key"]
                return Match(route, version, parameters, values)
            allowed.add(route.method)
        if not allowed:
            raise NotFound(f"{NO_ROUTE} {path}")
        if "GET" in allowed:
            allowed.add("HEAD")
        methods = ", ".join(sorted(allowed))
        raise MethodNotAllowed(f"{path} supports {methods}, not {method}", methods)

    def _find(self, segments: list[str]) -> list[tuple[Route[E_co], dict[str, str]]]:
        """Returns the routes that match a path, regardless of method, with their parameters."""
        if (fixed := self._fixed.get("/".join(segments))) is not None:
            return [(route, {}) for route in fixed]
        near = self._routes.get((len(segments), segments[0]), ()) if segments else ()
        bound = [(route, _bind(pattern, segments)) for route, pattern in near]
        return [(route, parameters) for route, parameters in bound if parameters is not None]


def _first_line(documented: object) -> str:
    """Returns the first paragraph of a docstring as a single line."""
    return " ".join((getdoc(documented) or "").partition("\n\n")[0].split())


def _bind(pattern: list[str], segments: list[str]) -> dict[str, str] | None:
    parameters: dict[str, str] = {}
    for expected, actual in zip(pattern, segments, strict=True):
        if expected.startswith("{"):
            if not actual and expected != _EMPTY_ALLOWED:
                return None
            try:
                parameters[expected[1:-1]] = unquote(actual, errors="strict")
            except UnicodeDecodeError as error:
                raise BadRequest(f"path segment {actual!r} is not UTF-8") from error
        elif expected != actual:
            return None
    return parameters


def _parse_query(query: str) -> dict[str, str]:
    try:
        pairs = parse_qsl(query, keep_blank_values=True, errors="strict", max_num_fields=100)
    except ValueError as error:
        raise BadRequest(f"the query string is not valid: {error}") from error
    parameters: dict[str, str] = {}
    for name, value in pairs:
        if name == "label" and name in parameters:  # ignoring one would widen the selection
            parameters[name] += f",{value}"
        parameters.setdefault(name, value)
    return parameters

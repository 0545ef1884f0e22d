"""Routing of request targets to endpoints, and query parameters, without a server."""

import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.access.permissions import Permission
from perdure.admin.api.application import ROUTES
from perdure.admin.api.http import parameters
from perdure.admin.api.http.json_types import format_time
from perdure.admin.api.http.requests import Request, error_response
from perdure.admin.api.http.routes import Route, Router
from perdure.core.errors import BadRequest, MethodNotAllowed, NotFound, PerdureError

PAGES = Path(__file__).resolve().parents[3] / "admin/ui/static"
ROUTER = Router(
    [
        Route("GET", "/things", "list", permission=Permission.LOOK),
        Route("GET", "/things/{name}", "get", permission=Permission.LOOK),
        Route("PATCH", "/things/{name}", "patch", permission=Permission.LOOK),
        Route("GET", "/things/{name}/parts/{key}", "part", permission=Permission.LOOK),
        Route("POST", "/things/remove", "remove", permission=Permission.LOOK),
    ]
)


@pytest.mark.parametrize(
    ("method", "target", "expected"),
    [
        ("GET", "/things", ("list", 0, {}, {})),
        ("HEAD", "/v3/things", ("list", 3, {}, {})),
        (
            "PATCH",
            "/v2/things/a%2Fb?x=1&y=&x=2",
            ("patch", 2, {"name": "a/b"}, {"x": "1", "y": ""}),
        ),
        ("GET", "/things/a+b", ("get", 0, {"name": "a+b"}, {})),
        ("GET", "/things/a/parts/", ("part", 0, {"name": "a", "key": ""}, {})),
        (
            "GET",
            "/things/a/parts/?key=..",
            ("part", 0, {"name": "a", "key": ".."}, {"key": ".."}),
        ),
        (
            "GET",
            "/things/a/parts/b?key=c",
            ("part", 0, {"name": "a", "key": "b"}, {"key": "c"}),
        ),
        ("GET", "/things?q=a+b%20c", ("list", 0, {}, {"q": "a b c"})),
    ],
)
def test_route_matches_target(method: str, target: str, expected: tuple[object, ...]) -> None:
    found = ROUTER.match(method, target)
    assert (found.route.endpoint, found.version, found.parameters, found.query) == expected


def test_pages_below_the_path_perdure_ask_for_nothing_else() -> None:
    """`/perdure/deployments` is a route, and a proxy may also mean `/deployments` by it."""
    sources = "".join(path.read_text() for path in PAGES.rglob("*.js"))
    asked = re.findall(r'(?<!\.)\b(?:useData|get)\([^"`,;\n]*["`]([^"`]+)', sources)
    assert len(asked) >= 50
    for target in asked:
        path = re.sub(r"\$\{[^}]*\}", "x", target)
        with pytest.raises(PerdureError):
            Router(ROUTES).match("GET", f"/perdure/{path}")


@pytest.mark.parametrize(
    ("target", "error"),
    [
        ("/", NotFound),
        ("/things/", NotFound),
        ("/things//parts/x", NotFound),
        ("//things", NotFound),
        ("/v6/things", NotFound),
        ("/v4", NotFound),
        ("things", NotFound),
        ("/v1/things", BadRequest),
        ("/things/%ff", BadRequest),
        ("/things?a=%ff", BadRequest),
        ("/things?" + "&".join(["a=1"] * 101), BadRequest),
    ],
)
def test_invalid_target_is_rejected(target: str, error: type[PerdureError]) -> None:
    with pytest.raises(error):
        ROUTER.match("GET", target)


@pytest.mark.parametrize(
    ("path", "allowed"), [("/things/a", "GET, HEAD, PATCH"), ("/things/remove", "POST")]
)
def test_wrong_method_lists_allowed_methods(path: str, allowed: str) -> None:
    with pytest.raises(MethodNotAllowed) as caught:
        ROUTER.match("DELETE", path)
    assert caught.value.allowed == allowed


@pytest.mark.slow
@given(st.text(max_size=40))
def test_any_target_is_matched_or_rejected(target: str) -> None:
    router = Router(ROUTES)
    try:
        match = router.match("GET", f"/{target}")
    except (NotFound, BadRequest, MethodNotAllowed) as refused:
        assert str(refused)
    else:
        assert match.route.endpoint in [route.endpoint for route in ROUTES]


def test_routes_are_unambiguous() -> None:
    shapes = [
        (route.method, tuple("*" if part[:1] == "{" else part for part in route.pattern.split("/")))
        for route in ROUTES
    ]
    assert len(shapes) == len(set(shapes))


NUMBER = parameters.number("n", "", 0, 10, 5)
FLAG = parameters.flag("f", "")
CHOICE = parameters.choice("c", "", ("keep", "drop"), "keep")
TIME = parameters.time("t", "")


def request(**query: str) -> Request:
    return Request(method="GET", version=0, parameters={}, query=query, content_type=None, body=b"")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("0", 0),
        ("7", 7),
        ("10", 10),
        ("11", None),
        ("-1", None),
        ("x", None),
        ("", None),
        ("1" * 13, None),
        ("\u0663", None),
        (" 1", None),
    ],
)
def test_number_parameter(text: str, expected: int | None) -> None:
    if expected is None:
        with pytest.raises(BadRequest):
            request(n=text).get(NUMBER)
    else:
        assert request(n=text).get(NUMBER) == expected
    assert request().get(NUMBER) == 5


def test_flag_parameter() -> None:
    assert request(f="true").get(FLAG) is True
    assert request(f="false").get(FLAG) is False
    assert request().get(FLAG) is False
    for text in ("", "1", "True", "yes"):
        with pytest.raises(BadRequest):
            request(f=text).get(FLAG)


def test_choice_parameter() -> None:
    assert request(c="Drop").get(CHOICE) == "drop"
    assert request().get(CHOICE) == "keep"
    with pytest.raises(BadRequest, match="'c': expected keep, drop, not 'x'"):
        request(c="x").get(CHOICE)


def test_time_parameter() -> None:
    assert request(t="1970-01-01T01:00:01+01:00").get(TIME) == 1000
    assert request().get(TIME) is None
    for text in ("", "1970-01-01", "1970-01-01T00:00:00", "now"):
        with pytest.raises(BadRequest):
            request(t=text).get(TIME)


@pytest.mark.parametrize(
    ("time_ms", "text"),
    [
        (0, "1970-01-01T00:00:00.000Z"),
        (1_764_000_000_123, "2025-11-24T16:00:00.123Z"),
        (1 << 62, "9999-12-31T23:59:59.999Z"),
    ],
)
def test_format_time(time_ms: int, text: str) -> None:
    assert format_time(time_ms) == text


def test_format_of_errors() -> None:
    response = error_response(NotFound("nothing here"))
    assert response.status == 404
    assert response.body == b'{"message":"[REQ0002] nothing here","restate_code":"REQ0002"}'

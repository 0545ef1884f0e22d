"""Labels and deadlines in headers and metadata."""

import pytest

from perdure.core.labels import format_labels, parse_labels
from perdure.node.registry.call_options import read_declared, resolve_options
from perdure.proto.input_values import HEADER, make_header
from perdure.proto.templates import TemplateValues
from perdure.sdk.serialization.payloads import ENCRYPTED

DECLARED = {
    "perdure.label.customer": "c-{input:/customer}",
    "perdure.label.team": "video",
    "perdure.deadline": "10m",
}


def resolve(metadata: dict[str, str], body: bytes = b"", **headers: str):
    fields = {f"x-perdure-{name}": value for name, value in headers.items()}
    return resolve_options(read_declared(metadata), TemplateValues(headers=fields, input=body), 5)


def test_declaration_is_filled_from_the_input() -> None:
    labels = (("customer", "c-7"), ("team", "video"))
    assert resolve(DECLARED, b'{"customer": 7}') == (labels, 600_005)


def test_missing_part_gives_no_label() -> None:
    assert resolve(DECLARED, b"{}")[0] == (("team", "video"),)


def test_headers_take_precedence() -> None:
    found = resolve(DECLARED, labels="team=a%2Cb, x=", deadline="2001-09-09T03:46:40+02:00")
    assert found == ((("team", "a,b"), ("x", "")), 10**12)
    assert resolve(DECLARED, deadline="PT1S")[1] == 1005
    assert resolve({}, deadline="1960-01-01T00:00:00Z")[1] == 1


def test_any_value_survives_the_header() -> None:
    labels = (("a", " ü,=%41+\n "), ("b", "x@example.com"))
    assert parse_labels(format_labels(labels)) == labels


@pytest.mark.parametrize(
    ("headers", "problem"),
    [
        ({"labels": "a"}, "name=value"),
        ({"labels": "a b=1"}, "label name"),
        ({"labels": "a=%ff"}, "utf-8"),
        ({"labels": "a=" + "x" * 257}, "257 bytes"),
        ({"labels": ",".join(f"a{n}=1" for n in range(17))}, "16 labels"),
        ({"deadline": "soon"}, "not a valid deadline"),
        ({"deadline": "-5s"}, "not a valid deadline"),
        ({"deadline": "2030-01-01T00:00:00"}, "time zone"),
        ({"deadline": "99999999d"}, "deadline"),
    ],
)
def test_invalid_header_is_refused(headers: dict[str, str], problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        resolve({}, **headers)


@pytest.mark.parametrize(
    "metadata",
    [{"perdure.label.a": "{oops}"}, {"perdure.label.": "x"}, {"perdure.deadline": "never"}],
)
def test_invalid_declaration_refuses_calls(metadata: dict[str, str]) -> None:
    declared = read_declared(metadata)
    assert declared is not None
    assert declared.problem
    with pytest.raises(ValueError, match=declared.problem[:8]):
        resolve(metadata)


@pytest.mark.parametrize(
    ("content_type", "body", "header", "is_rejected"),
    [
        ("application/json", b"\x00opaque", None, True),
        ("application/json", b'["[encoded item: AA==]"]', None, True),
        ("*/*", ENCRYPTED + b"opaque", None, True),
        ("*/*", b"plain bytes", None, False),
        ("application/json", b"\x00opaque", make_header(b"{}", ["/other"]), True),
        ("application/json", b"\x00opaque", make_header(b"{}", ["/customer"]), False),
        ("application/json", b"\x00opaque", "{}", False),  # from release 0.6.0
    ],
)
def test_label_that_is_hidden_in_an_encoded_input(content_type, body, header, is_rejected) -> None:
    declared = read_declared(DECLARED, content_type)
    values = TemplateValues(headers={HEADER: header} if header else {}, input=body)
    if is_rejected:
        with pytest.raises(ValueError, match="label customer"):
            resolve_options(declared, values, 0)
    else:
        assert resolve_options(declared, values, 0)[0] == (("team", "video"),)


def test_huge_value_is_rejected_like_a_long_one() -> None:
    with pytest.raises(ValueError, match="5000002 bytes"):
        resolve(DECLARED, b'{"customer": "%b"}' % (b"x" * 5_000_000))

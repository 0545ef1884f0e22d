"""Templates: parts of a request in names and settings."""

from itertools import product

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.core.errors import BadRequest
from perdure.proto.input_values import HEADER, TEMPLATE_INPUT_BYTES_MAX, Default, make_header
from perdure.proto.templates import (
    Template,
    TemplateValues,
)

VALUES = TemplateValues(
    service="Mail",
    handler="send",
    key="k/1",
    headers={"x-tenant": "acme"},
    input=b'{"id": 7, "a": [{"b": "deep"}], "x/y": true, "m~n": 1.5, "": "empty", "o": {}}',
)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("plain", "plain"),
        ("", ""),
        ("{service}/{key}/{handler}", "Mail/k/1/send"),
        ("{scope}", "none"),
        ("@ai/{header:X-Tenant}", "@ai/acme"),
        ("{header:x-other}", "none"),
        ("{input:/id}", "7"),
        ("{input:/a/0/b}", "deep"),
        ("{input:/a/00/b}", "none"),
        ("{input:/a/1/b}", "none"),
        ("{input:/a/-}", "none"),
        ("{input:/x~1y}", "true"),
        ("{input:/m~0n}", "1.5"),
        ("{input:/}", "empty"),
        ("{input:/o}", "none"),
        ("{input:}", "none"),
        ("{input:/id/deeper}", "none"),
    ],
)
def test_parts_are_filled_in(text: str, expected: str) -> None:
    assert Template(text).fill(VALUES) == expected


def test_whole_input_may_be_a_value() -> None:
    assert Template("{input:}").fill(TemplateValues(input=b'"x"')) == "x"


def test_parts_beside_halves_of_characters() -> None:
    values = TemplateValues(input=rb'{"half": "\ud83d", "much": 1e400, "id": 7}')
    assert Template("{input:/id} {input:/half} {input:/much}").fill(values) == "7 none Infinity"


def test_members_of_a_large_input() -> None:
    large = "x" * TEMPLATE_INPUT_BYTES_MAX
    body = msgspec.json.encode({"args": [large], "a": {"text": large, "b/c": [7]}, "queue": "mail"})
    template = Template('{input:/queue} {input:/a/b~1c/0} {input:/a/text} {input:/no} {input:/"}')
    assert template.fill(TemplateValues(input=body)) == f"mail 7 {large} none none"
    body = msgspec.json.encode([large, {"id": 7}, 8])
    assert Template("{input:/1/id} {input:/3}").fill(TemplateValues(input=body)) == "7 none"


@pytest.mark.parametrize(
    "body", [b"", b"not json", b"\xff", b"[" * 100_000, b" " * TEMPLATE_INPUT_BYTES_MAX + b"1"]
)
def test_input_that_is_no_json_has_no_parts(body: bytes) -> None:
    assert Template("{input:}").fill(TemplateValues(input=body)) == "none"


@pytest.mark.parametrize(
    "text", ["{", "}", "a{b}", "{key", "{{key}}", "{header:}", "{input:a}", "{input:/~2}", "{}"]
)
def test_malformed_template_is_refused(text: str) -> None:
    with pytest.raises(BadRequest, match="template"):
        Template(text)


@given(st.text(), st.binary())
def test_any_text_is_refused_or_filled_in(text: str, body: bytes) -> None:
    try:
        template = Template(text)
    except BadRequest:
        return
    assert isinstance(template.fill(TemplateValues(input=body)), str)


@given(st.dictionaries(st.text(), st.text()))
def test_every_name_has_a_pointer(value: dict[str, str]) -> None:
    body = msgspec.json.encode(value)
    for name, text in value.items():
        pointer = name.replace("~", "~0").replace("/", "~1")
        if "{" not in pointer and "}" not in pointer:
            assert Template(f"{{input:/{pointer}}}").fill(TemplateValues(input=body)) == text


def test_values_of_an_encoded_input_come_from_the_header() -> None:
    body = b'{"tenant": "caf\xc3\xa9", "id": 7, "text": "%b"}' % (b"x" * 100_000)
    headers = {HEADER: make_header(body, ["/tenant", "/id", "/text", "/absent"])}
    assert headers[HEADER].isascii() and len(headers[HEADER]) < 1000
    template = Template("{input:/tenant} {input:/id} {input:/absent}")
    assert template.fill(TemplateValues(headers=headers, input=b"\xff")) == "café 7 none"
    assert template.fill(TemplateValues(headers=headers, input=b'{"id": 8}')) == "café 8 none"
    assert template.fill(TemplateValues(headers={HEADER: "[1"}, input=b"\xff")) == "none none none"


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b"", "all delta"),
        (b"{}", "all delta"),
        (b'{"account": "a", "mode": "full"}', "a full"),
        (b'{"mode": null}', "all none"),
        (b'"a"', "none delta"),  # the bare value of the first argument
        (b'"\xff', "none none"),
    ],
)
def test_defaults_apply_only_to_omitted_arguments(body: bytes, expected: str) -> None:
    defaults = Default("/account", "all", "account", True), Default("/mode", "delta", "mode", False)
    template = Template("{input:/account} {input:/mode}", defaults)
    assert template.fill(TemplateValues(input=body)) == expected


@pytest.mark.parametrize("separator", ["/", "", "//", "/{key}/"])
def test_different_values_have_different_identities(separator: str) -> None:
    template = Template(separator.join(f"{{input:/{index}}}" for index in range(3)))
    inputs = [*product(["", "a", "/", "a/", "/a", "//", "/a/"], repeat=3)]
    requests = (TemplateValues(key="a", input=msgspec.json.encode(each)) for each in inputs)
    assert len({template.identify(each) for each in requests}) == len(inputs)


def test_unambiguous_values_are_identified_by_their_text() -> None:
    values = TemplateValues(key="k/1", input=b'["a", "b/c"]')
    assert Template("{key}/{input:/0}/{input:/1}").identify(values) == ("k/1/a/b/c",)

"""docs/python/api.md is up to date, and documents every public name and parameter."""

import re

import pytest
from tools.api_reference import described, entries, exported, is_shared, text
from tools.repository import ROOT

import perdure

PAGE = ROOT / "docs" / "python" / "api.md"
ADAPTERS = ("pydantic_ai", "openai_agents", "openai_mcp", "langgraph", "google_adk")


def test_page_is_up_to_date() -> None:
    assert PAGE.read_text() == text(), "run `make generate`"


def test_every_top_level_name_has_an_entry() -> None:
    assert not {*perdure.__all__, *exported("testing")} - entries().keys()


@pytest.mark.parametrize("module", ["sync", "streams", "django", *(f"ai.{x}" for x in ADAPTERS)])
def test_every_name_of_a_public_module_has_an_entry(module: str) -> None:
    names = [f"{module}.{name}" for name in exported(module) if not is_shared(module, name)]
    assert names
    assert not set(names) - entries().keys()


def test_every_entry_has_a_docstring() -> None:
    assert not [name for name, entry in entries().items() if not entry.docstring]


def test_every_parameter_and_attribute_is_described() -> None:
    missing = {name: set(entry.required) - described(entry) for name, entry in entries().items()}
    assert not {name: names for name, names in missing.items() if names}


def test_described_parameters_of_functions_exist() -> None:
    stale = [
        f"{name}({parameter})"
        for name, entry in entries().items()
        if re.match("(async )?def ", entry.signature)
        for section in re.findall(r"^Args:\n((?:    .*\n?)+)", entry.docstring, re.MULTILINE)
        for parameter in re.findall(r"^    \**(\w+):", section, re.MULTILINE)
        if parameter not in entry.required
    ]
    assert not stale


def test_headings_have_distinct_anchors() -> None:
    headings = re.findall(r"^#+ (.*)$", PAGE.read_text(), re.MULTILINE)
    anchors = [re.sub(r"[^\w\- ]", "", heading.lower()) for heading in headings]
    assert len(set(anchors)) == len(anchors)

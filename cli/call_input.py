"""Converts the arguments of ``perdure call`` to a request body, using the handler's JSON schema.

Names and basic types are checked before anything is sent, because a handler ignores a misspelt
optional argument, and an invalid input uses up its workflow key or idempotency key.
"""

import re
import sys
from collections.abc import Sequence
from typing import Any, cast
from urllib.parse import unquote

import click
import msgspec

from perdure.cli.admin_client import Document, RawBody
from perdure.cli.output import plain

Schema = dict[str, Any]

_ASSIGNMENT = re.compile(r"([\w.-]+)=(.*)", re.DOTALL)
_JSON_TYPES: dict[type, str] = {
    str: "string",
    int: "integer",
    float: "number",
    bool: "boolean",
    list: "array",
    dict: "object",
    type(None): "null",
}
_DEPTH_MAX = 8  # a schema's references may be circular


def encode_input(handler: Document, words: Sequence[str]) -> RawBody:
    """Builds the input for ``handler``, which is described as in the admin API.

    Raises:
        click.UsageError: The arguments don't match the handler's signature.
    """
    signature = _Signature(handler)
    try:
        content = signature.encode(words)
    except ValueError as error:
        raise input_error(handler, str(error)) from error
    return RawBody(content, {"content-type": signature.content_type} if content else {})


def input_error(handler: Document, problem: str) -> click.UsageError:
    """Returns an error that states ``problem`` and lists the handler's arguments."""
    usage = f"{handler['name']} takes {_Signature(handler).describe()}"
    return click.UsageError(plain(f"{problem}. {usage}"))


def json_type(text: str) -> str | None:
    """Returns the schema type of a JSON value, or None if ``text`` isn't valid JSON."""
    try:
        return _JSON_TYPES[type(msgspec.json.decode(text))]
    except msgspec.DecodeError:
        return None


class _Signature:
    """The input that a handler accepts."""

    def __init__(self, handler: Document) -> None:
        schema = handler.get("input_json_schema")
        self._root: Schema = schema if isinstance(schema, dict) else {}
        models = [each for each in self._variants(self._root) if "properties" in each]
        self._model = models[0] if len(models) == 1 else {}
        self._fields: Schema = self._model.get("properties", {})
        # A lone parameter is sent without its name, which only perdure's SDK registers.
        declared = cast(dict[str, str], handler.get("metadata", {})).get("perdure.input", "")
        names = declared.partition(":")[0]
        self._parameter = "" if "," in names else unquote(names)
        accepted = "" if self._root else str(handler["input_description"])
        self._is_empty = accepted == "none" or bool(declared and not names)
        self.content_type = "application/json"
        if accepted == "*/*" and self._parameter:
            self.content_type = "application/octet-stream"
        elif "/" in accepted and "*" not in accepted:
            self.content_type = accepted

    def describe(self) -> str:
        if self._is_empty:
            return "no arguments"
        if not self._fields:
            name = f"{self._parameter}=" if self._parameter else "a JSON "
            return name + self._placeholder(self._root)
        required = self._model.get("required", ())
        return " ".join(
            ("{}={}" if name in required else "[{}={}]").format(name, self._placeholder(schema))
            for name, schema in self._fields.items()
        )

    def encode(self, words: Sequence[str]) -> bytes:
        if not words:  # only the node knows whether a lone parameter has a default
            if not self._parameter:
                self._check_names({})
            return b""
        if self._is_empty:
            raise ValueError(f"unexpected argument {words[0]!r}")
        if len(words) == 1:
            if words[0] == "-":
                return sys.stdin.buffer.read()
            if "json" not in self.content_type:
                return words[0].removeprefix(self._parameter and f"{self._parameter}=").encode()
            if json_type(words[0]):
                return words[0].encode()
        given = _parse_assignments(words)
        if given.keys() == {self._parameter} - self._fields.keys():
            return self._encode_value(self._parameter, given[self._parameter], self._root)
        self._check_names(given)
        other = self._root.get("additionalProperties")
        return msgspec.json.encode(
            {
                name: msgspec.Raw(self._encode_value(name, text, self._fields.get(name, other)))
                for name, text in given.items()
            }
        )

    def _check_names(self, given: dict[str, str]) -> None:
        if self._fields:
            accepts_others = bool(self._model.get("additionalProperties"))
        else:
            accepts_others = "object" in (self._types(self._root) or {"object"})
        if (unknown := given.keys() - self._fields.keys()) and not accepts_others:
            raise ValueError(f"unknown argument {min(unknown)!r}")
        if missing := [name for name in self._model.get("required", ()) if name not in given]:
            raise ValueError(f"missing argument {missing[0]!r}")

    def _encode_value(self, name: str, text: str, schema: object) -> bytes:
        """Reads ``text`` as JSON if that gives an accepted type, and otherwise as a string."""
        types = self._types(schema) or set(_JSON_TYPES.values())
        kind = json_type(text)
        if kind in types or (kind == "integer" and "number" in types):
            return text.encode()
        if "string" not in types:
            example = """'["a", "b"]'""" if "array" in types else """'{"a": 1}'"""
            advice = f". Write it as JSON in single quotes, as in {name}={example}"
            if types.isdisjoint(("array", "object")):
                advice = ""
            raise ValueError(f"{text!r} is not a valid value for {name}{advice}")
        return msgspec.json.encode(text)

    def _placeholder(self, schema: object) -> str:
        words = {"boolean": "true|false", "null": "null", "array": "[...]", "object": "{...}"}
        types = sorted(words.get(each, each.upper()) for each in self._types(schema))
        return "|".join(types) or "VALUE"

    def _types(self, schema: object) -> set[str]:
        """Returns the JSON types that a schema accepts, or an empty set if it doesn't say."""
        types = set[str]()
        for variant in self._variants(schema):
            values = [variant["const"]] if "const" in variant else variant.get("enum", ())
            declared = variant.get("type") or [_JSON_TYPES[type(each)] for each in values]
            if not declared:
                return set()
            types.update([declared] if isinstance(declared, str) else declared)
        return types

    def _variants(self, schema: object, depth: int = 0) -> list[Schema]:
        """Resolves a schema's references, and splits its unions into their members."""
        if not isinstance(schema, dict) or depth == _DEPTH_MAX:
            return [{}]
        members = schema.get("anyOf") or schema.get("oneOf")
        if "$ref" in schema:
            definitions = self._root.get("$defs") or self._root.get("definitions", {})
            members = [definitions.get(schema["$ref"].rpartition("/")[2])]
        if not members:
            return [schema]
        return [variant for each in members for variant in self._variants(each, depth + 1)]


def _parse_assignments(words: Sequence[str]) -> dict[str, str]:
    given: dict[str, str] = {}
    for word in words:
        if (match := _ASSIGNMENT.fullmatch(word)) is None:
            advice = ". Quote a value that contains spaces, as in name='a b'" if given else ""
            raise ValueError(
                f"expected NAME=VALUE pairs or a single JSON value, not {word!r}{advice}"
            )
        if match[1] in given:
            raise ValueError(f"{match[1]} was given twice")
        given[match[1]] = match[2]
    return given

"""Converts the arguments of ``perdure call`` to a request body, using the handler's JSON schema.

Names and basic types are checked before anything is sent, because a handler ignores a misspelt
optional argument, and an invalid input uses up its workflow key or idempotency key.
"""

import json
import os
import re
import sys
from collections.abc import Sequence
from typing import cast
from urllib.parse import unquote

import click
import msgspec

from perdure.cli.admin_client import AdminClient, Document, RawBody, rows_of
from perdure.cli.output import plain, print_warning
from perdure.proto.definition_stamps import PREVIOUS_METADATA
from perdure.proto.input_schema import InputSchema, UnknownName, is_rounded
from perdure.proto.json_schemas import JSON_TYPES, Schema

TOO_DEEP = "the JSON is nested too deeply"
_ASSIGNMENT = re.compile(r"([\w.-]+)=(.*)", re.DOTALL)
_SURROGATE = re.compile(r"\\u[dD]")
_WARNINGS_MAX = 10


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
    if "json" in signature.content_type:
        check_input(handler, content)
        content = signature.keep_decimals(content)
    return RawBody(content, {"content-type": signature.content_type} if content else {})


def check_input(handler: Document, content: bytes) -> None:
    """Warns of the names in a JSON input that ``handler`` doesn't declare.

    They aren't all errors, because a payload such as a webhook's often has more fields than its
    handler needs, and a previous definition may accept other names than the current one.

    Raises:
        click.UsageError: A name looks like a misspelling of an absent one, or the input is nested
            too deeply.
    """
    try:
        unknown = _Signature(handler).find_unknown(json.loads(content))
    except RecursionError:
        raise click.UsageError(TOO_DEEP) from None
    except ValueError:  # the input may be empty, or encoded with the handler's codec
        return
    has_previous = PREVIOUS_METADATA in cast(Document, handler.get("metadata", {}))
    unknown.sort(key=lambda each: each.intended is None)
    for name in unknown[:_WARNINGS_MAX]:
        problem = f"unknown argument {name.path!r}"
        if name.intended is not None:
            problem += f" (did you mean {name.intended!r}?)"
            if not has_previous:
                raise input_error(handler, problem)
        print_warning(f"{handler['name']} may ignore the {problem}")
    if len(unknown) > _WARNINGS_MAX:
        print_warning(f"the input has {len(unknown)} unknown arguments in all")


def find_long_numbers(content: str | bytes) -> list[str]:
    """Returns the numbers in a JSON document that a float would round."""
    numbers = list[str]()
    try:
        json.loads(content, parse_float=numbers.append)
    except ValueError:  # the input may be empty, or encoded with the handler's codec
        return []
    return [each for each in numbers if is_rounded(each)]


def fetch_handlers(client: AdminClient) -> dict[str, Document]:
    """Returns the descriptions of all registered handlers, by ``Service/handler``."""
    return {
        f"{service['name']}/{handler['name']}": handler
        for service in rows_of(client.get("/services"), "services")
        for handler in rows_of(service, "handlers")
    }


def input_error(handler: Document, problem: str) -> click.UsageError:
    """Returns an error that states ``problem`` and lists the handler's arguments."""
    usage = f"{handler['name']} takes {_Signature(handler).describe()}"
    return click.UsageError(plain(f"{problem}. {usage}"))


def json_type(text: str) -> str | None:
    """Returns the schema type of a JSON value, or None if ``text`` isn't valid JSON.

    Raises:
        click.UsageError: The value is nested too deeply.
    """
    try:
        # msgspec rejects a lone surrogate, and replacing it doesn't affect the type.
        return JSON_TYPES[type(msgspec.json.decode(_SURROGATE.sub(r"\\u0", text)))]
    except msgspec.DecodeError:
        return None
    except RecursionError:
        raise click.UsageError(TOO_DEEP) from None


class _Signature:
    """The input that a handler accepts."""

    def __init__(self, handler: Document) -> None:
        self._schema = InputSchema(handler.get("input_json_schema"))
        self._root = self._schema.root
        models = [each for each in self._schema.variants(self._root) if "properties" in each]
        self._model = models[0] if len(models) == 1 else {}
        self._fields: Schema = self._model.get("properties", {})
        # A lone parameter is sent without its name, which only perdure's SDK registers.
        declared = cast(dict[str, str], handler.get("metadata", {})).get("perdure.input", "")
        names = declared.partition(":")[0]
        self._has_several = "," in names
        self._parameter = "" if self._has_several else unquote(names)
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
                return os.fsencode(words[0].removeprefix(self._parameter and f"{self._parameter}="))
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

    def find_unknown(self, value: object) -> list[UnknownName]:
        return list(dict.fromkeys(self._schema.find_unknown(value, self._find_schemas(value))))

    def keep_decimals(self, content: bytes) -> bytes:
        """Returns a JSON input in which the Decimals that would be rounded are strings."""
        try:
            if not find_long_numbers(content):
                return content
            value = json.loads(content, parse_float=msgspec.Raw, parse_constant=msgspec.Raw)
            exact = self._schema.quote_decimals(value, self._find_schemas(json.loads(content)))
        except RecursionError:
            raise click.UsageError(TOO_DEEP) from None
        return content if exact == value else msgspec.json.encode(exact)

    def _find_schemas(self, value: object) -> list[Schema]:
        return self._schema.find_roots(value, has_several=self._has_several)

    def _check_names(self, given: dict[str, str]) -> None:
        if self._fields:
            accepts_others = bool(self._model.get("additionalProperties"))
        else:
            accepts_others = "object" in (self._schema.types(self._root) or {"object"})
        if (unknown := given.keys() - self._fields.keys()) and not accepts_others:
            raise ValueError(f"unknown argument {min(unknown)!r}")
        if missing := [name for name in self._model.get("required", ()) if name not in given]:
            raise ValueError(f"missing argument {missing[0]!r}")

    def _encode_value(self, name: str, text: str, schema: object) -> bytes:
        """Reads ``text`` as JSON if that gives an accepted type, and otherwise as a string."""
        types = self._schema.types(schema) or set(JSON_TYPES.values())
        kind = json_type(text)
        if self._schema.is_decimal(schema) and kind == "number" and repr(float(text)) != text:
            return msgspec.json.encode(text)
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
        types = sorted(words.get(each, each.upper()) for each in self._schema.types(schema))
        return "|".join(types) or "VALUE"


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

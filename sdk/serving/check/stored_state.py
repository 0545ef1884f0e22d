"""Checks that the fields of an object or workflow can read its stored state."""

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from perdure.core.escaping import escape
from perdure.proto.check import Finding, StoredState
from perdure.sdk.api.mappings import MappingField, fields_of
from perdure.sdk.api.states import StateField
from perdure.sdk.runtime.causes import name_error
from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.serialization.compatibility import check_field_names
from perdure.sdk.serving.check import remedies
from perdure.sdk.serving.check.problems import ReplayProblem, explain_codec

UNIT = "stored value"
_UNUSED_NAMES_MAX = 20  # a mapping with an unusual prefix leaves one name for each entry
_PREFIX = re.compile(r"[^/]*/|[^:]*:")


class StateCheck:
    """Reads the stored values of one class, as its handlers would.

    With ``hides_names``, findings omit stored names, which may contain a mapping's keys.
    """

    def __init__(self, service: type[Any], payloads: Payloads, *, hides_names: bool) -> None:
        self._hides_names = hides_names
        self._service: str = service.service_name
        self._payloads = payloads
        self._fields = fields_of(service)
        self._used = set[str]()
        self._unused = Counter[str]()  # by prefix, or else by name
        self._examples = dict[str, str]()  # one full name for each of these

    def read(self, state: StoredState) -> tuple[str, ReplayProblem] | None:
        """Returns the field and its problem, or None if the value is read in full."""
        attribute = self._find_attribute(state.name)
        if attribute is None:
            stem = _find_prefix(state.name) or state.name
            if stem in self._unused or len(self._unused) < _UNUSED_NAMES_MAX:
                self._unused[stem] += 1
                self._examples.setdefault(stem, state.name)
            return None
        self._used.add(attribute)
        field, target = self._fields[attribute], f"{self._service}.{attribute}"
        try:
            content = self._payloads.decode(state.value)
        except Exception as error:  # bulkhead: the codec is the program's code
            return target, explain_codec(f"  now          {name_error(error)}")
        try:
            value = field.codec.decode(content)
        except Exception as error:  # bulkhead: validators are the program's code
            text = "  now          the value doesn't match the field's type"
            is_mapping = isinstance(field, MappingField)
            remedy = remedies.accept_old_state(attribute, is_mapping=is_mapping)
            return target, ReplayProblem("state", f"{text}: {escape(str(error))}", remedy, text)
        # Handlers accept this, because fields also come and go for unrelated reasons.
        try:
            check_field_names(content, lambda: field.codec.encode(value))
        except ValueError as error:
            text = "  now          the type has lost a field and gained another"
            detail = f"  now          {escape(str(error))}"
            return target, ReplayProblem("unused state", detail, remedies.keep_old_field(), text)
        return None

    def find_renamed_fields(self) -> Iterator[Finding]:
        """Warns of values that no field reads, if there is also a field without any values."""
        for stem, count in self._unused.items():
            if finding := self._explain_unused(self._examples[stem], self._used):
                yield replace(finding, count=count)

    def review_names(self, names: list[str]) -> list[Finding | None]:
        """Like ``find_renamed_fields``, but for the given names, and with one result for each."""
        attributes = {name: self._find_attribute(name) for name in names}
        used = {*filter(None, attributes.values())}
        return [None if attributes[name] else self._explain_unused(name, used) for name in names]

    def _explain_unused(self, name: str, used: set[str]) -> Finding | None:
        prefix = _find_prefix(name)
        empty = {each: field for each, field in self._fields.items() if each not in used}
        mappings = [each for each in empty if isinstance(empty[each], MappingField) and prefix]
        fields = [each for each in empty if isinstance(empty[each], StateField) and "/" not in name]
        if not (candidates := mappings + fields):
            return None
        stored = prefix if mappings else name
        subject, cause = stored.rstrip("/"), "no field has this name"
        if self._hides_names:
            stored = "OLD_NAME/" if mappings else "OLD_NAME"
            subject, cause = candidates[0], "no field has the stored name"
        return Finding(
            kind="unused state",
            severity="warning",
            unit=UNIT,
            target=f"{self._service}.{subject}",
            text=f"  now          {cause}, and nothing is stored for {' or '.join(candidates)}",
            remedy=remedies.keep_state_name(candidates[0], stored, is_mapping=bool(mappings)),
            group=f"unused state {self._service}.{subject}",
        )

    def _find_attribute(self, name: str) -> str | None:
        """Returns the field with this stored name, or else the mapping with the longest prefix."""
        prefixes = dict[str, int]()
        for attribute, field in self._fields.items():
            if isinstance(field, StateField):
                if field.name == name:
                    return attribute
            elif name.startswith(prefix := field.prefix or ""):
                prefixes[attribute] = len(prefix)
        return max(prefixes, key=prefixes.__getitem__, default=None)


def _find_prefix(name: str) -> str:
    """Returns the start of a stored name if it looks like a mapping's prefix, or else ""."""
    return match[0] if (match := _PREFIX.match(name)) else ""

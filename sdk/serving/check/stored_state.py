"""Checks that the fields of an object or workflow can read its stored state."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from perdure.core.escaping import escape
from perdure.proto.check import Finding, StoredState
from perdure.sdk.api.mappings import MappingField, fields_of
from perdure.sdk.api.states import StateField
from perdure.sdk.runtime.causes import name_error
from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.serving.check import remedies
from perdure.sdk.serving.check.problems import ReplayProblem, explain_codec

UNIT = "stored value"
_UNUSED_NAMES_MAX = 20  # a mapping whose prefix has no slash leaves one name for each entry


class StateCheck:
    """Reads the stored values of one class, as its handlers would."""

    def __init__(self, service: type[Any], payloads: Payloads) -> None:
        self._service: str = service.service_name
        self._payloads = payloads
        self._fields = fields_of(service)
        self._used = set[str]()
        self._unused = Counter[str]()

    def read(self, state: StoredState) -> tuple[str, ReplayProblem] | None:
        """Returns the field and its problem, or None if the value causes no error."""
        attribute = self._find_attribute(state.name)
        if attribute is None:
            name = "".join(state.name.partition("/")[:2])
            if name in self._unused or len(self._unused) < _UNUSED_NAMES_MAX:
                self._unused[name] += 1
            return None
        self._used.add(attribute)
        field, target = self._fields[attribute], f"{self._service}.{attribute}"
        try:
            content = self._payloads.decode(state.value)
        except Exception as error:  # bulkhead: the codec is the program's code
            return target, explain_codec(f"  now          {name_error(error)}")
        try:
            field.codec.decode(content)
        except Exception as error:  # bulkhead: validators are the program's code
            text = "  now          the value doesn't match the field's type"
            is_mapping = isinstance(field, MappingField)
            remedy = remedies.accept_old_state(attribute, is_mapping=is_mapping)
            return target, ReplayProblem("state", f"{text}: {escape(str(error))}", remedy, text)
        return None

    def find_renamed_fields(self) -> Iterator[Finding]:
        """Warns of values that no field reads, if there is also a field without any values."""
        for name, count in self._unused.items():
            is_mapping = name.endswith("/")
            empty = [
                attribute
                for attribute, field in self._fields.items()
                if attribute not in self._used and isinstance(field, MappingField) == is_mapping
            ]
            if empty:
                yield Finding(
                    kind="unused state",
                    severity="warning",
                    unit=UNIT,
                    target=f"{self._service}.{name.rstrip('/')}",
                    text="  now          no field has this name, and nothing is stored for "
                    + " or ".join(empty),
                    remedy=remedies.keep_state_name(empty[0], name, is_mapping=is_mapping),
                    count=count,
                    group=f"unused state {self._service}.{name}",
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

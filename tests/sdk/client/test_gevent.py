"""A program that gevent has patched is refused, because its steps would hang."""

import sys
from types import SimpleNamespace

import pytest

from perdure.sdk.serving.program import UnusableProgram, _check_not_patched


def test_gevent_may_be_imported_but_must_not_patch(monkeypatch: pytest.MonkeyPatch) -> None:
    patched = set[str]()
    monkey = SimpleNamespace(is_module_patched=patched.__contains__)
    monkeypatch.setitem(sys.modules, "gevent.monkey", monkey)
    _check_not_patched("shop.py")
    patched.add("threading")
    with pytest.raises(UnusableProgram, match=r"gevent.*unsupported"):
        _check_not_patched("shop.py")

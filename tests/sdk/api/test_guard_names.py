"""The names of a handler's guards are read from its bytecode, on every Python version."""

import perdure
from perdure import changed
from perdure.sdk.api.guard_names import describe_guards, find_guard_names


def is_new(name):
    return changed(name)


def is_audited():
    return changed("audit", retired=True) or is_audited()


def test_names_are_found_in_nested_functions_and_helpers():
    async def buy():
        async def pay():
            return perdure.changed("pay later")

        return changed("fraud"), is_new("gift"), is_audited(), "receipt", len("other")

    assert find_guard_names(buy) == {"audit", "fraud", "gift", "pay later"}


def test_a_function_without_literal_names_declares_nothing():
    assert describe_guards(is_new) == {}

"""The check reports when a guard's old branch, and then the guard itself, can be deleted."""

import pytest

from perdure.sdk.runtime.change_guards import GuardUse
from perdure.sdk.serving.guard_advice import GuardTally, find_guards


def advise(*guards, is_complete=True, has_other_workers=False):
    tally = GuardTally()
    for guard in guards:
        tally.add((guard,))
    return tally.advise(is_complete=is_complete, has_other_workers=has_other_workers)


def use(**facts):
    return GuardUse("tax", "shop.py:4", **facts)


@pytest.mark.parametrize(
    ("guards", "can_go", "text"),
    [
        ([use(took_old_branch=True), use()], False, "1 invocation still needs the old branch"),
        ([use(is_recorded=True)], True, 'changed("tax", retired=True)'),
        ([use(is_retired=True), use()], True, "the old branch can be deleted"),
        ([use(is_retired=True, is_recorded=True)] * 2, False, "2 invocations still need this call"),
        ([use(is_retired=True)], True, "this call can be deleted"),
    ],
)
def test_guard_is_removed_in_two_stages(guards, can_go, text):
    [advice] = advise(*guards)
    assert advice.can_go == can_go and text in advice.text


@pytest.mark.parametrize("doubt", [{"is_complete": False}, {"has_other_workers": True}])
@pytest.mark.parametrize("is_retired", [False, True])
def test_nothing_can_go_while_unseen_invocations_may_need_it(doubt, is_retired):
    [advice] = advise(use(is_retired=is_retired), **doubt)
    assert not advice.can_go and "deleted" not in advice.text


def test_guard_in_a_library_gets_no_advice():
    assert advise(GuardUse("internal", "")) == []


def test_guards_are_found_without_a_replay(tmp_path):
    path = tmp_path / "shop.py"
    path.write_text(
        "from perdure import changed as since\n"
        "since('tax')\n"
        "perdure.changed(name='tip', retired=True)\n"
        "form.changed('email'), changed('other'), since(computed)\n"
    )
    assert [*find_guards([path])] == [
        GuardUse("tax", "shop.py:2"),
        GuardUse("tip", "shop.py:3", is_retired=True),
    ]

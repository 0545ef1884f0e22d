"""Chains of invocations that wait for each other."""

import pytest
from msgspec import UNSET

from perdure.admin.api.invocations.awaited import AwaitedStep
from perdure.admin.api.invocations.reason_json import Reason
from perdure.admin.api.invocations.wait_graph import (
    LINKS_MAX,
    Chain,
    Link,
    describe,
    search_locally,
)


def link(id: str, *waits_for: str, is_all: bool = False, status: str = "suspended") -> Link:
    """Returns an invocation that waits for others."""
    reason = Reason(
        code="several" if len(waits_for) > 1 else "call",
        short="",
        sentence=f"waiting for {' and '.join(waits_for)}" if waits_for else "fails",
        since="",
        waits_for=[AwaitedStep(kind="call", invocation=each) for each in waits_for],
        waits_for_count=len(waits_for),
        waits_for_all=is_all,
    )
    return Link(id=id, status=status, reason=reason)  # type: ignore[arg-type]


def follow_all(*links: Link) -> Chain:
    """Follows the first of some invocations."""
    return search_locally(links[0], {each.id: each for each in links}.get)


@pytest.mark.parametrize(
    ("links", "path", "circle", "sentence"),
    [
        ([link("a")], "a", "", "fails"),
        ([link("a", "b")], "a", "", "waiting for b"),
        (
            [link("a", "b"), link("b", "c"), link("c")],
            "abc",
            "",
            "waiting for b: waiting for c: fails",
        ),
        (
            [link("a", "b"), link("b", "c"), link("c", "d"), link("d", "e"), link("e")],
            "abcde",
            "",
            "waiting for b; 3 more in between; e: fails",
        ),
        (
            [link("a", "b"), link("b", "a")],
            "ab",
            "ab",
            "a and b are waiting for each other: cancel one of the calls",
        ),
        ([link("a", "a")], "a", "a", "a is waiting for itself: cancel one of its calls"),
        (
            [link("a", "b"), link("b", "c"), link("c", "b")],
            "abc",
            "bc",
            "waiting for b: b and c are waiting for each other: cancel one of the calls",
        ),
        # Of all that it waits for, one can never end.
        (
            [link("a", "b", "c", is_all=True), link("b"), link("c", "a")],
            "ac",
            "ac",
            "a and c are waiting for each other: cancel one of the calls",
        ),
        # The other one can still end, and then it goes on.
        (
            [link("a", "b", "c"), link("b"), link("c", "a")],
            "ab",
            "",
            "waiting for one of 2, including b: fails",
        ),
        ([link("a", "b"), link("b", status="completed")], "a", "", "waiting for b"),
    ],
)
def test_chain_is_followed_to_its_end(
    links: list[Link], path: str, circle: str, sentence: str
) -> None:
    chain = follow_all(*links)
    assert ("".join(each.id for each in chain.links), "".join(chain.circle)) == (path, circle)
    assert describe(chain) == sentence
    assert not chain.is_cut


def test_long_chain_is_cut() -> None:
    chain = follow_all(*(link(str(number), str(number + 1)) for number in range(50)))
    assert len(chain.links) == LINKS_MAX and chain.is_cut


def test_wide_chain_ends() -> None:
    names = [str(number) for number in range(1000)]
    chain = follow_all(link("a", *names, is_all=True), *(link(name) for name in names))
    assert len(chain.links) == 2 and chain.is_cut


def test_unknown_link_says_why() -> None:
    chain = follow_all(link("a", "b"), Link(id="b", unknown="partition 7 has no leader"))
    assert describe(chain) == "waiting for b: can't be read: partition 7 has no leader"
    assert chain.links[1].reason is UNSET


@pytest.mark.parametrize("code", ["failing", "gave_up", "no_process", "code_changed"])
def test_invocation_that_needs_a_person_comes_before_a_longer_chain(code: str) -> None:
    stuck = Link(id="d", reason=Reason(code=code, short="", sentence="stuck", since=""))
    chain = follow_all(link("a", "b", "d", is_all=True), link("b", "c"), link("c"), stuck)
    assert describe(chain) == "waiting for all of 2, including d: stuck"


def test_deadlock_below_a_race_is_reported() -> None:
    chain = follow_all(link("a", "b", "c"), link("b"), link("c", "d"), link("d", "c"))
    assert chain.circle == ["c", "d"]

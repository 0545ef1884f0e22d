"""An index of all places in a scenario, with the nodes that surround each of them."""

from collections import defaultdict
from typing import NamedTuple, get_args

from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.effects.stories import Scenario

_TARGETS = {t.Change: ("object", "workflow"), t.Approval: ("workflow",)}


class Site(NamedTuple):
    """A node, the place of its handler, and the enclosing blocks there, outermost first."""

    node: t.Node
    handler: str
    blocks: tuple[str, ...]


class Places:
    """What can be known about a scenario without running it.

    Attributes:
        sites: All nodes inside handlers, by place.
        calls: All calls, by the place at which their handler runs.
        callers: For each of those, the places from which other handlers call it.
        roots: The places of the calls that clients make.
    """

    def __init__(self, scenario: Scenario) -> None:
        self.sites: dict[str, Site] = {}
        self.calls: dict[str, t.Call] = {}
        self.callers = defaultdict[str, list[str]](list)
        self.roots = {str(story.call.token) for story in scenario.stories}
        for story in scenario.stories:
            self._add_handler(story.call, str(story.call.token))

    def _add_handler(self, call: t.Call, place: str) -> None:
        if place not in self.calls:
            self.calls[place] = call
            self._add(call.body, place, place, ())
        assert self.calls[place].body == call.body, "the copies of a shared call differ"

    def _add(self, nodes: t.Nodes, prefix: str, handler: str, blocks: tuple[str, ...]) -> None:
        for node in nodes:
            place = f"{prefix}.{node.token}"
            self.sites[place] = Site(node, handler, blocks)
            # The shrinker can move a node into a handler that can't perform it.
            assert self.calls[handler].target in _TARGETS.get(type(node), get_args(t.Target)), place
            assert not (blocks and isinstance(node, t.Continue)), place
            if isinstance(node, t.Call):
                self.callers[t.place_of_callee(node, place)].append(place)
                self._add_handler(node, t.place_of_callee(node, place))
            elif isinstance(node, t.Loop):
                for index in range(node.times):
                    self._add(node.body, f"{place}x{index}", handler, (*blocks, place))
            elif isinstance(node, t.Block):
                children = node.body + getattr(node, "fallback", ())
                self._add(children, place, handler, (*blocks, place))

    def enclosing(self, place: str, *kinds: type[t.Block]) -> list[str]:
        """Returns the blocks of some kinds around a place in its handler, outermost first."""
        blocks = self.sites[place].blocks
        return [each for each in blocks if isinstance(self.sites[each].node, kinds)]

    def is_cleanup(self, place: str) -> bool:
        """Returns whether a node runs only in response to a cancellation."""
        return any(
            f"{place}.".startswith(f"{block}.{node.token}.")
            for block in self.enclosing(place, t.OnCancel)
            for node in self.sites[block].node.fallback
        )

    def saga_of(self, item: str) -> str | None:
        """Returns the saga that is responsible for refunding an item."""
        site = self.sites[item]
        is_delegated = not site.blocks and self.calls[site.handler].is_undone_by_caller
        place = site.handler if is_delegated and site.handler in self.sites else item
        innermost = self.enclosing(place, t.Saga, t.Shield)[-1:]
        return next((each for each in innermost if type(self.sites[each].node) is t.Saga), None)

    def lineage(self, handler: str) -> set[str]:
        """Returns a handler's place, and the places of its direct and indirect callers."""
        callers = (self.sites[each].handler for each in self.callers[handler])
        return {handler}.union(*map(self.lineage, callers))

"""What the customer of an order may expect, given the releases that the order has lived through."""

from itertools import product

from tests.simulation.harness.product.edits import statements as t
from tests.simulation.harness.product.edits.stories import Story
from tests.simulation.harness.product.edits.world import World
from tests.simulation.harness.product.invariants import Verdicts

ENDS = "checked-work-ends"
ONCE = "kept-effects-happen-once"
NO_EXTRAS = "edits-add-no-effects"
SPLIT = "guards-split-at-the-wait"
WAITS = "deploys-keep-waits"
REMEDIED = "remedies-pass-the-check"
CLEANED = "cleanups-pass-the-check"
INVARIANT_NAMES = (ENDS, ONCE, NO_EXTRAS, SPLIT, WAITS, REMEDIED, CLEANED)


class Order:
    def __init__(self, number: int, story: Story, has_state: bool) -> None:
        self.number, self.story = number, story
        self.id = ""  # until it is placed
        self.bodies: list[t.Body] = []
        """The handler in each release that was current while the order ran."""
        self.guarded: dict[str, bool] = {}
        """Whether the order must perform or skip the effects that the last release has inserted."""
        self._kinds = t.Charge | t.Ask | t.Note if has_state else t.Charge | t.Ask

    def expect_split(self, body: t.Body, token: int, awaited_signal: str) -> None:
        """Notes that a guarded insertion must run if, and only if, it follows the pending wait."""
        flat = [(index, each) for index, top in enumerate(body) for each in t.walk((top,))]
        waits = [i for i, each in flat if type(each) is t.Receive and each.name == awaited_signal]
        for index, each in flat:
            is_inserted = isinstance(each, self._kinds) and each.token == token
            if is_inserted and waits and not min(waits) <= index <= max(waits):
                self.guarded |= dict.fromkeys(self._effects(body, token), index > max(waits))

    def judge(self, world: World, has_faults: bool) -> dict[str, Verdicts]:
        """Compares the ledger with the handlers of an order that has ended."""
        # After a fault, a request may be repeated with the same idempotency key.
        counts = {
            effect: len(set(keys) if has_faults else keys)
            for effect, keys in world.effects.items()
            if effect.startswith(f"{self.number}:")
        }
        versions = [self._effects(body) for body in self.bodies]
        kept, known = set.intersection(*versions), set.union(*versions)

        def expect(effect: str, expected: int) -> tuple[bool, str]:
            count = counts.get(effect, 0)
            return count == expected, f"{effect} happened {count} times instead of {expected:d}"

        return {
            ONCE: (expect(effect, 1) for effect in sorted(kept)),
            NO_EXTRAS: (expect(effect, effect in known) for effect in sorted(counts.keys() - kept)),
            SPLIT: (expect(*each) for each in sorted(self.guarded.items())),
        }

    def _effects(self, body: t.Body, token: int | None = None) -> set[str]:
        return {
            ".".join((f"{self.number}:{each.token}", *map(str, indexes)))
            for each, loops in t.walk_new_path(body)
            if isinstance(each, self._kinds) and token in (None, each.token)
            for indexes in product(range(t.LOOP_ROUNDS), repeat=len(loops))
        }

"""The payloads of the full node's workload: JSON that compresses like a typical API response.

Templates supply the field names and words. Every document gets fresh IDs and numbers, so no two
are equal, however many are stored.
"""

import random
import struct

STEPS = 3
STEP_MS = 100
# An order has about 170 bytes, so a step returns 1 kB, and an input or output is a third of that.
STEP_ORDERS, ENVELOPE_ORDERS = 6, 2

_TEMPLATES = 512
_WORDS = 4_000
_ORDER = (
    '{"id":"%%08x-%%04x-%%04x-%%04x-%%08x%%04x","sku":"SKU-%%05d","price":%%d.%02d,'
    '"status":"%s","customer":{"name":"%s","email":"%s@example.com","country":"%s"}}'
)
_ORDER_FIELDS = "IHHHIHHB"
_STATUSES = ("open", "paid", "shipped", "refunded")
_COUNTRIES = ("DE", "FR", "JP", "US")


class Documents:
    """Generates lists of ``orders`` orders."""

    def __init__(self, orders: int) -> None:
        dice = self._dice = random.Random()
        letters = "eeeetttaaooiinnsshrrdlcumwfgypbvk"
        words = ["".join(dice.choices(letters, k=dice.randint(3, 7))) for _ in range(_WORDS)]

        def make_order() -> str:
            first, last, user = dice.choices(words, k=3)
            status, country = dice.choice(_STATUSES), dice.choice(_COUNTRIES)
            return _ORDER % (dice.randrange(100), status, f"{first} {last}", user, country)

        self._templates = [
            f"[{','.join(make_order() for _ in range(orders))}]".encode() for _ in range(_TEMPLATES)
        ]
        self._fields = struct.Struct(f"<{_ORDER_FIELDS * orders}")

    def make(self) -> bytes:
        dice, fields = self._dice, self._fields
        return dice.choice(self._templates) % fields.unpack(dice.randbytes(fields.size))

"""Places orders in the shop of ``shop.py``: some succeed, others fail, wait or block each other."""

import json
import urllib.request

CUSTOMERS = ("anna", "ben", "carla", "david", "elif", "farid", "greta", "hugo", "ines", "jonas")
ITEMS = (
    ("green-tea", 790),
    ("espresso-beans", 1490),
    ("teapot", 3900),
    ("mug-blue", 1250),
    ("honey", 640),
    ("kettle", 5990),
)
GOOD_CARD, BAD_CARD = "4242424242424242", "4000000000000341"
# Text that a page must show as it is.
MARKUP = "<img src=x onerror=alert(1)>"


class Shop:
    """Sends requests to the ingress at ``url``. ``sent``: the ids of invocations, by a name."""

    def __init__(self, ingress: str) -> None:
        self.url = ingress.rstrip("/")
        self.sent: dict[str, str] = {}

    def send(self, path: str, body: object = None, name: str = "", **headers: str) -> str:
        """Starts an invocation and returns its id."""
        invocation: str = json.loads(self.call(path, body, **headers))["invocationId"]
        self.sent[name or path] = invocation
        return invocation

    def call(self, path: str, body: object = None, **headers: str) -> bytes:
        """Sends a request and returns its response."""
        return self._request("POST", path, body, headers)

    def put(self, path: str, body: object) -> None:
        """Creates something, such as a stream."""
        self._request("PUT", path, body, {})

    def _request(self, method: str, path: str, body: object, headers: dict[str, str]) -> bytes:
        content = None if body is None else json.dumps(body).encode()
        fields = {"content-type": "application/json"} if body is not None else {}
        request = urllib.request.Request(
            f"{self.url}/{path}", content, {**fields, **headers}, method=method
        )
        with urllib.request.urlopen(request, timeout=30) as response:
            found: bytes = response.read()
        return found

    def order(self, number: int, card: str = GOOD_CARD, note: str = "") -> str:
        """Orders two items for the customer of the number."""
        customer = CUSTOMERS[number % len(CUSTOMERS)]
        chosen = (ITEMS[number % len(ITEMS)], ITEMS[(number * 5 + 1) % len(ITEMS)])
        items = [
            {"name": name, "count": 1 + (number + place) % 3, "cents": cents}
            for place, (name, cents) in enumerate(chosen)
        ]
        order = {"customer": f"{customer}@example.com", "items": items, "card": card, "note": note}
        return self.send(f"Checkout/{number}/run/send", order, f"order {number}")

    def deadlock(self) -> None:
        """Two customers send money to each other at the same time."""
        self.send("Wallet/anna/transfer/send", {"to": "ben", "cents": 500}, "anna to ben")
        self.send("Wallet/ben/transfer/send", {"to": "anna", "cents": 300}, "ben to anna")

    def day(self, first: int = 4700, count: int = 24) -> None:
        """A day of the shop, with all that can happen to an order."""
        for number in range(first, first + count):
            is_broken, is_parcel = number % 8 == 3, number % 8 == 6
            card = BAD_CARD if is_broken else GOOD_CARD
            note = "parcel" if is_parcel else "gift" if number % 12 == 5 else ""
            self.order(number, card, note)
        self.deadlock()
        self.send("Wallet/anna/receive/send", 2500, "credit for anna")
        self.send("Wallet/anna/receive/send", 900, "more credit for anna")
        self.send(
            "Mails/confirm/send", {"customer": "kim@bounced.example", "order": "4698"}, "bounced"
        )
        self.send("Reports/nightly/send?delay=9h", "2026-12-23", "nightly report")
        self.send("Imports/catalogue/send", 120, "import")
        self.send("Stock/teapot/reserve/send", {"order": "4711", "count": 5000}, "sold out")
        self.send(
            f"Stock/{urllib.request.quote(MARKUP, safe='')}/reserve/send",
            {"order": MARKUP, "count": 5000},
            "markup",
        )

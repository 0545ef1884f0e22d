"""A worker's offers take into account what other workers know about a handler."""

import json
from types import SimpleNamespace

from perdure.sdk.runtime.slots import Slots
from perdure.sdk.serving.slot_offers import SlotOffers


def test_a_full_worker_refuses_a_handler_that_has_run_steps_elsewhere() -> None:
    slots, offers = Slots(), {}
    handlers = {name: slots.for_handler("Gpu", 1) for name in ("Gpu/a", "Gpu/b", "Gpu/ping")}
    handlers["Cpu/c"] = slots.for_handler("Cpu", None)
    assert handlers["Gpu/a"].request(in_thread=False) is None
    request = SimpleNamespace(
        body=b'["+Gpu/b", "+Cpu/c", "+Gpu/unknown"]',
        respond=lambda status, headers, body: offers.update(json.loads(body)),
    )
    SlotOffers(slots, handlers).on_request(request)
    assert offers == {"Gpu/a": 0, "Gpu/b": 0, "Gpu/ping": -1, "Cpu/c": slots.threads.size}

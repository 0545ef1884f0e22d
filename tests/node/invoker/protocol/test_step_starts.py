"""A reserved at-most-once step is offered to at most one attempt."""

from perdure.core.ids import InvocationId
from perdure.node.invoker.protocol import step_starts


def test_reservation_is_taken_once_and_the_oldest_is_dropped(monkeypatch):
    monkeypatch.setattr(step_starts, "RESERVATIONS_MAX", 1)
    old, new = InvocationId(b"old"), InvocationId(b"new")
    reservations = step_starts.Reservations()
    reservations.add(old, (1,))
    reservations.add(new, (2, 3))
    assert [reservations.take(id) for id in (old, new, new)] == [(), (2, 3), ()]

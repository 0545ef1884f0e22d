"""The status that the engine processes of a machine share."""

from perdure.core.clock import SystemClock
from perdure.server.machine_status import ENGINE_SILENCE_MS, MachineStatus, Status


class _HandClock(SystemClock):
    now = 100.0

    def monotonic(self) -> float:
        return self.now


def test_check_fails_until_all_other_processes_pass_it() -> None:
    machine = MachineStatus(["a", "b", "c"], _HandClock())
    machine.report("b", Status.SERVING | Status.READY)
    assert machine.find_failing("a", Status.SERVING) == "engine process c is not running"
    machine.report("c", Status.SERVING)
    assert machine.find_failing("a", Status.SERVING) == ""
    assert machine.find_failing("a", Status.READY) == "engine process c is not ready"


def test_hung_process_is_unresponsive_until_it_exits() -> None:
    clock = _HandClock()
    machine = MachineStatus(["a", "b"], clock)
    machine.report("b", Status.READY)
    assert machine.find_unresponsive("a") == []
    clock.now += ENGINE_SILENCE_MS / 1000 + 1
    assert machine.find_unresponsive("a") == ["b"]
    assert machine.find_failing("a", Status.READY) == "engine process b is not responding"
    machine.clear("b")
    assert machine.find_unresponsive("a") == []

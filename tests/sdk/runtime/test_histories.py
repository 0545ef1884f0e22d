"""Random histories: whatever completes first and wherever attempts end, a replay repeats it.

``make histories`` runs many more of them.
"""

import gc
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from tests.sdk.random_program import run_and_replay, run_history

from perdure.sdk.protocol.journal import Journal
from perdure.sdk.runtime import loop
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.loop import DurableTask, NumberedFuture

_SEEDS = 60


@pytest.mark.slow
@pytest.mark.parametrize("version", [5, 6, 7])
def test_random_histories_replay(version: int) -> None:
    attempts = sum(run_and_replay(seed, version) for seed in range(_SEEDS))
    assert attempts > 2 * _SEEDS, "the histories were not interrupted"


@pytest.mark.long
def test_histories_replay_in_another_process_with_other_hashes(tmp_path: Path) -> None:
    file = tmp_path / "journals.json"
    found = list[Any]()
    for seed in range(_SEEDS):
        server = run_history(seed, 7)
        assert server.output is not None
        journal = [(kind, payload.hex()) for kind, payload in server.journal]
        found.append((seed, 7, journal, server.output.hex()))
    file.write_text(json.dumps(found))
    command = [sys.executable, "-m", "tests.sdk.random_program", "--replay", str(file)]
    environment = {**os.environ, "PYTHONHASHSEED": "4711", "PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run(command, env=environment, check=True, timeout=300)


# --- Mutants: each breaks one rule of sdk/DESIGN.md -----------------------------------------------


def _deliver_in_batches(patch: pytest.MonkeyPatch) -> None:
    """Against L1."""
    deliver = HandlerAttempt._deliver

    def deliver_all(self: HandlerAttempt, notification: Any) -> None:
        deliver(self, notification)
        while self.journal.notifications:
            deliver(self, self.journal.notifications.popleft())

    patch.setattr(HandlerAttempt, "_deliver", deliver_all)


def _record_in_reverse(patch: pytest.MonkeyPatch) -> None:
    """Against L2."""
    add = Journal.add

    def add_before(self: Journal, command: Any) -> Any:
        size = len(self._output)
        found = add(self, command)
        if len(self._output) > size:
            self._output.insert(0, self._output.pop())
        return found

    patch.setattr(Journal, "add", add_before)


def _hash_by_address(patch: pytest.MonkeyPatch) -> None:
    """Against L3."""
    for kind in (DurableTask, NumberedFuture):
        patch.setattr(kind, "__hash__", object.__hash__)


def _drop_tasks(patch: pytest.MonkeyPatch) -> None:
    """Against L7."""
    patch.setattr(loop, "interrupt", lambda _: None)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "mutate", [_deliver_in_batches, _record_in_reverse, _hash_by_address, _drop_tasks]
)
def test_mutants_are_caught(mutate: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    mutate(monkeypatch)
    with pytest.raises(AssertionError):
        for seed in range(10 * _SEEDS):
            run_and_replay(seed, 7)
    gc.collect()  # tasks that were dropped complain here, not in another test

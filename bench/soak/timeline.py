"""What happens during a cluster soak. Failures are recorded, so that the run can continue."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


class Timeline:
    """Prints events and appends them to a file, in UTC like the nodes' logs."""

    def __init__(self, path: Path) -> None:
        self.failures = Counter[str]()
        self._path = path

    def note(self, text: str) -> None:
        line = f"{time.strftime('%T', time.gmtime())} {text}"
        print(line, flush=True)
        with self._path.open("a") as file:
            print(line, file=file)

    def fail(self, kind: str, text: str) -> None:
        self.failures[kind] += 1
        self.note(f"FAILED ({kind}) {text}")

    def expect(self, is_true: bool, violation: str) -> None:
        if not is_true:
            self.fail("violation", violation)

    @contextmanager
    def recording(self, kind: str, subject: str) -> Iterator[None]:
        """Records an exception as a failure instead of raising it."""
        try:
            yield
        except Exception as error:  # bulkhead: one failure must not end a run of hours
            self.fail(kind, f"{subject}: {type(error).__name__}: {error}")

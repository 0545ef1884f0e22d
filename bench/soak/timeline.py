"""What happens during a soak. Failures are recorded, so that the run can continue."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

VIOLATION = "violation"
# An outage can fail thousands of calls. The rest of each kind appear only in the file.
_PRINTED_MAX = 10


class Timeline:
    """Prints events and appends them to a file, in UTC like the nodes' logs."""

    def __init__(self, folder: Path) -> None:
        self.failures = Counter[str]()
        self.folder = folder
        self.path = folder / "timeline.txt"

    def note(self, text: str, *, is_printed: bool = True) -> None:
        line = f"{time.strftime('%T', time.gmtime())} {text}"
        if is_printed:
            print(line, flush=True)
        with self.path.open("a") as file:
            print(line, file=file)

    def fail(self, kind: str, text: str) -> None:
        self.failures[kind] += 1
        self.note(f"{kind}: {text}", is_printed=self.failures[kind] <= _PRINTED_MAX)

    def expect(self, is_true: bool, violation: str) -> None:
        if not is_true:
            self.fail(VIOLATION, violation)

    @contextmanager
    def recording(self, kind: str, subject: str) -> Iterator[None]:
        """Records an exception as a failure instead of raising it."""
        try:
            yield
        except Exception as error:  # bulkhead: one failure must not end a run of hours
            self.fail(kind, f"{subject}: {type(error).__name__}: {error}")

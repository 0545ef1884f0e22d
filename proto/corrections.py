"""The error codes with which a worker pauses an invocation until a person has dealt with it."""

NEEDS_CORRECTION = 572
"""The code for any cause that has none of its own."""
UNTYPED_VALUE, NONDETERMINISM, SIDE_EFFECT, LOST_CHANGE, EARLY_EXIT, CHANGED_COPY = range(574, 580)
UNORDERED_STEPS, BLOCKED_CLEANUP, OLD_KEY, MISSING_AWAIT = range(580, 584)

PAGES = {
    UNTYPED_VALUE: "PY0001",
    NONDETERMINISM: "PY0002",
    SIDE_EFFECT: "PY0003",
    LOST_CHANGE: "PY0004",
    EARLY_EXIT: "PY0005",
    CHANGED_COPY: "PY0006",
    UNORDERED_STEPS: "PY0007",
    BLOCKED_CLEANUP: "PY0008",
    OLD_KEY: "PY0009",
    MISSING_AWAIT: "PY0010",
}
"""The page of the error catalogue for each code."""
CORRECTIONS = frozenset((NEEDS_CORRECTION, *PAGES)) - {OLD_KEY}
"""The codes of the pauses that last until the code is fixed."""

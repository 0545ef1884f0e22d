"""Glob patterns for stream names, such as ``events/*``.

``*`` matches any characters within a path segment, and ``**`` matches any number of segments.
"""

from collections.abc import Sequence

import msgspec

_ANY = "**"


class Followed(msgspec.Struct, frozen=True, omit_defaults=True):
    """The streams that a subscription follows. All paths are relative to ``root``."""

    root: str = ""
    pattern: str = ""
    streams: tuple[str, ...] = ()
    # The subscription's own wake stream, which never matches the pattern.
    excluded: str = ""

    def path(self, name: str) -> str | None:
        """Returns a stream's path relative to the root, or None if it isn't followed."""
        if not name.startswith(self.root):
            return None
        path = name[len(self.root) :]
        return path if path in self.streams or self.has_match(path) else None

    def has_match(self, path: str) -> bool:
        """Returns whether a relative path matches the pattern and isn't the ``excluded`` stream."""
        return bool(self.pattern) and path != self.excluded and matches(self.pattern, path)

    @property
    def prefix(self) -> str:
        """The literal prefix shared by all stream names that match the pattern."""
        return self.root + self.pattern.partition("*")[0]


def matches(pattern: str, path: str) -> bool:
    """Returns whether a path matches a pattern, in O(len(pattern) * len(path)) time."""
    segments = path.split("/")
    reached = {0}  # the numbers of segments that the pattern so far can consume
    for part in pattern.split("/"):
        if part == _ANY:
            reached = set(range(min(reached), len(segments) + 1))
        else:
            reached = {at + 1 for at in reached if at < len(segments) and _fits(part, segments[at])}
        if not reached:
            return False
    return len(segments) in reached


def _fits(part: str, segment: str) -> bool:
    first, *others = part.split("*")
    if not others:
        return part == segment
    last = others.pop()
    if len(segment) < len(first) + len(last) or not segment.startswith(first):
        return False
    return segment.endswith(last) and _has_in_order(segment, others, len(first), len(last))


def _has_in_order(segment: str, texts: Sequence[str], begin: int, kept: int) -> bool:
    """Returns whether ``texts`` occur in order in ``segment[begin : len(segment) - kept]``."""
    for text in texts:
        index = segment.find(text, begin, len(segment) - kept)
        if index < 0:
            return False
        begin = index + len(text)
    return True

"""Patterns for the names of streams, such as ``events/*``. Pure.

``*`` stands for one segment, or a part of one, and ``**`` for any number of segments.
"""

from collections.abc import Sequence

import msgspec

_ANY = "**"


class Followed(msgspec.Struct, frozen=True, omit_defaults=True):
    """The streams that a subscription follows, by their names below ``root``.

    ``excluded``: the stream that the subscription writes itself.
    """

    root: str = ""
    pattern: str = ""
    streams: tuple[str, ...] = ()
    excluded: str = ""

    def path(self, name: str) -> str | None:
        """Returns the name of a stream below the root, or None if it isn't followed."""
        if not name.startswith(self.root):
            return None
        path = name[len(self.root) :]
        return path if path in self.streams or self.has_match(path) else None

    def has_match(self, path: str) -> bool:
        """Returns whether the pattern stands for a stream below the root."""
        return bool(self.pattern) and path != self.excluded and matches(self.pattern, path)

    @property
    def prefix(self) -> str:
        """The beginning of the names of all streams that the pattern stands for."""
        return self.root + self.pattern.partition("*")[0]


def matches(pattern: str, path: str) -> bool:
    """Returns whether a pattern stands for a path. The time grows with the product of lengths."""
    segments = path.split("/")
    reached = {0}  # numbers of segments that the pattern up to here can stand for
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
    """Returns whether a segment has texts one after the other, before its last characters."""
    for text in texts:
        index = segment.find(text, begin, len(segment) - kept)
        if index < 0:
            return False
        begin = index + len(text)
    return True

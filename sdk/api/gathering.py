"""Debouncing and batching, which combine several calls into one invocation."""

import msgspec

from perdure.sdk.options import Duration, check_duration, to_seconds

METADATA = "perdure.gather."
"""The prefix of the handler metadata fields from which the server reads these settings."""


class Gather(msgspec.Struct, frozen=True, kw_only=True):
    """Debounces or batches the calls to a service's handler.

    Set ``quiet`` to debounce, so that only the last call in a burst runs. Set ``within`` to batch,
    in which case the handler takes a list and receives the items of all the calls. Either way,
    every caller gets the result of the combined invocation.

        @search.handler(gather=Gather(quiet="5s", at_most="1m", by="{input:/doc}", overlap=False))
        async def reindex(doc: str, reason: str) -> None: ...

        @mail.handler(gather=Gather(count=100, within="2s"))
        async def send(emails: list[Email]) -> None: ...

    Durations can be seconds, a ``timedelta`` or a string such as ``"5s"``. Objects and workflows
    don't support this option.

    Args:
        quiet: Runs the last call once no further call has arrived for this long. Off by default.
        at_most: The maximum time that debouncing waits after the first call. Defaults to one hour.
        within: Runs a batch this long after its first call. Off by default.
        count: Runs a batch early once it contains this many calls. Defaults to 1,000.
        by: A template that groups the calls, such as ``"{input:/doc}"``. By default, all calls to
            the handler are combined.
        overlap: Whether a debounced run may start while the previous one is unfinished. Defaults to
            true. If false, calls keep merging until that run has finished, even beyond ``at_most``,
            and ``quiet`` is optional. Batches don't support this.
    """

    quiet: Duration | str = ""
    at_most: Duration | str = ""
    within: Duration | str = ""
    count: int = 0
    by: str = ""
    overlap: bool = True

    def __post_init__(self) -> None:
        for name in ("quiet", "at_most", "within"):
            if not isinstance(duration := getattr(self, name), str):
                check_duration(name, duration)
        if not isinstance(self.overlap, bool):
            raise TypeError(f"overlap must be True or False, not {self.overlap!r}")
        if not self.overlap and (self.within or self.count):
            raise ValueError("overlap=False only applies to debouncing, not to batches")


def gather_metadata(gather: Gather) -> dict[str, str]:
    """Converts a ``Gather`` to handler metadata, omitting unset fields."""
    fields = {
        "quiet": _text(gather.quiet),
        "at-most": _text(gather.at_most),
        "within": _text(gather.within),
        "count": str(gather.count or ""),
        "by": gather.by,
        "lists": "true" if gather.within or gather.count else "",
        "overlap": "" if gather.overlap else "false",
    }
    return {METADATA + name: text for name, text in fields.items() if text}


def _text(duration: Duration | str) -> str:
    if isinstance(duration, str):
        return duration
    return f"{round(to_seconds('a duration', duration) * 1000)}ms"

"""Escapes untrusted text for terminals and line-based logs."""

from traceback import TracebackException
from types import TracebackType


def escape(text: str) -> str:
    """Replaces line breaks and other unprintable characters with escape sequences."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


def format_traceback(error: BaseException, trace: TracebackType | None) -> str:
    """Formats a traceback, escaping each message and note so that it stays on one line."""
    root = TracebackException(type(error), error, trace, compact=True)
    pending: list[tuple[TracebackException | None, BaseException | None]] = [(root, error)]
    while pending:
        summary, raised = pending.pop()
        if summary is None or raised is None:
            continue
        fields = vars(summary)  # the message has no public attribute
        for name in ("_str", "msg"):
            if isinstance(fields.get(name), str):
                fields[name] = escape(fields[name])
        if isinstance(notes := fields.get("__notes__"), list):
            fields["__notes__"] = [escape(n) if isinstance(n, str) else n for n in notes]
        pending += [
            (summary.__cause__, raised.__cause__),
            (summary.__context__, raised.__context__),
        ]
        if isinstance(raised, BaseExceptionGroup):
            pending += zip(summary.exceptions or (), raised.exceptions, strict=False)
    return "\n".join(map(escape, "".join(root.format()).rstrip("\n").split("\n")))

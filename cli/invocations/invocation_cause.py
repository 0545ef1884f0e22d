"""Finds out why an invocation is blocked by following its wait chain.

The chain, returned by the admin API's ``/why`` route, lists the invocation, the one it is waiting
for, the one that invocation is waiting for, and so on.
"""

from typing import cast

from perdure.cli.admin_client import AdminClient, Document, rows_of
from perdure.cli.output import print_message

FAILING = ("failing", "code_changed", "gave_up", "crash_suspect")  # status reason codes
_UNSTARTED = ("pending", "scheduled")
_REQUESTS_MAX = 100


def fetch_why(client: AdminClient, path: str) -> Document:
    """Fetches the wait chain of the invocation at API path ``path``.

    The node returns a partial result while it is still searching the invocation's calls, so the
    request is repeated up to ``_REQUESTS_MAX`` times. If the last result is still partial, it is
    returned anyway and a notice is printed.
    """
    why = client.get(f"{path}/why")
    for _ in range(_REQUESTS_MAX):
        if not why.get("is_partial"):
            break
        why = client.get(f"{path}/why")  # no delay is needed, because the node waits briefly
    if why.get("is_partial"):
        print_message("The node is still looking for the cause. Run the command again to see it.")
    return why


def find_replayable_cause(why: Document) -> Document | None:
    """Returns the invocation in a wait chain that should be debugged next, if any.

    Only invocations that have started qualify, because the others have no journal to replay. The
    last failing invocation is preferred, then the first in a deadlock, then the last in the chain.
    """
    started = [link for link in rows_of(why, "chain")[1:] if link.get("status") not in _UNSTARTED]
    failing = [link for link in started if _reason_of(link).get("code") in FAILING]
    circle = cast(list[str], why.get("circle", ()))
    deadlocked = [link for link in started if link["id"] in circle]
    return next(iter(failing[-1:] + deadlocked + started[-1:]), None)


def describe_cause(why: Document) -> list[tuple[str, str]]:
    """Returns ``(label, text)`` pairs naming the blocking invocation and a command to examine it.

    The list is empty if no other invocation is blocking this one.
    """
    links = rows_of(why, "chain")
    if len(links) <= 1:
        return []
    replayable = find_replayable_cause(why)
    cause = replayable or links[-1]
    name = f"{cause['target']} ({cause['id']})" if cause.get("target") else str(cause["id"])
    sentence = _reason_of(cause).get("sentence")
    return [
        ("cause", f"{name}: {sentence}" if sentence else name),
        ("next", f"perdure invocations {'inspect' if replayable else 'describe'} {cause['id']}"),
    ]


def _reason_of(link: Document) -> Document:
    return cast(Document, link.get("reason", {}))

"""How to reach each action and form of the web UI. ``test_every_action.py`` tries them all."""

from collections.abc import Mapping
from dataclasses import dataclass, field

DIALOG = "dialog .dialog-buttons button:last-child"


@dataclass(frozen=True)
class Walk:
    """The way to a button that makes a change.

    Attributes:
        page: The page's path, which may name one of the fixture's invocations in braces.
        steps: The buttons to click, and the ``(label, text)`` pairs to fill in.
        button: The selector of the button that makes the change.
        existing: The admin API path of what the form would replace, if its name is taken.
        amended: Fields to change in responses, by path, for states that one node can't reach.
        option: The option that a refusal names during the steps, so that it can be overridden.
    """

    page: str
    steps: tuple[str | tuple[str, str], ...] = ()
    button: str = DIALOG
    existing: str = ""
    amended: Mapping[str, Mapping[str, object]] = field(default_factory=dict)
    option: str = ""


def _action(name: str, title: str, of: str = "waiting", *, asks: bool = True) -> Walk:
    page, offered = f"invocations/{{{of}}}", {"why": {"actions": [name]}}
    if asks:
        return Walk(page, (title,), amended=offered)
    return Walk(page, button=f".subject button:text-is('{title}')", amended=offered)


def _override(option: str, *steps: str) -> Walk:
    offered = {"why": {"actions": ["resume", "restart-as-new"]}}
    return Walk("invocations/{succeeded}", steps, amended=offered, option=option)


ACTIONS = {
    "resume": _action("resume", "Resume", asks=False),
    "resume-latest": _action("resume-latest", "Resume on the latest version", asks=False),
    "retry": _action("retry", "Retry now", asks=False),
    "start": _action("start", "Start now", asks=False),
    "pause": _action("pause", "Pause", asks=False),
    "move": _action("move", "Move to another host"),
    "cancel": _action("cancel", "Cancel"),
    "kill": _action("kill", "Kill"),
    "purge": _action("purge", "Purge", "succeeded"),
    "continue": Walk("invocations/{failed}", ("Continue from failure",)),
    "start-over": Walk("invocations/{failed}", ("Start over",)),
    "restart-as-new": Walk("invocations/{succeeded}", ("Rerun",)),
    "restart-from": Walk("invocations/{succeeded}?step=1", ("Rerun from here",)),
    "interrupt": Walk("invocations/{waiting}", ("Stop and rerun",)),
    "interrupt-from": Walk("invocations/{waiting}?step=1", ("Stop and rerun from here",)),
    "--force": _override("--force", "Rerun", "Rerun", "Rerun anyway"),
    "--accept-arguments": _override("--accept-arguments", "Resume", "Accept arguments"),
    "--accept-old-keys": _override("--accept-old-keys", "Resume", "Accept old keys"),
}
"""The walks for the actions and overrides in ``lib/actions.js``."""

_NAME, _HANDLER = ("Name", "taken"), "service://Desk/write"
_DAY = "2020-01-05"

FORMS = {
    "parts/actions.js": [ACTIONS["kill"]],
    "parts/backfill.js": [Walk("schedules/taken", ("Backfill", ("From", _DAY), ("To", _DAY)))],
    "parts/bulk.js": [Walk("invocations?view=failed", ("Bulk action",))],
    "parts/forms.js": [
        Walk("schedules/taken", button="button:text-is('Pause')"),
        Walk("schedules/taken", ("Run now",)),
    ],
    "parts/gathering.js": [Walk("services/Desk/write", ("Edit",))],
    "parts/playground.js": [Walk("services/Desk/write", button="button:text-is('Send')")],
    "parts/register.js": [Walk("deployments", ("Register", ("Endpoint URL", "{uri}"), "Preview"))],
    "parts/resolve.js": [Walk("invocations/{waiting}", ("Complete manually", ("Value", "true")))],
    "parts/rollback.js": [Walk("deployments", ("Roll back",))],
    "parts/schedule-form.js": [
        Walk(
            "schedules",
            ("New schedule", _NAME, ("Target", "Drawer/top/fill")),
            existing="perdure/schedules/taken",
        )
    ],
    "parts/shared-views.js": [Walk("sql", ("Share current view", _NAME), existing="perdure/views")],
    "parts/sign-in.js": [Walk("#refused=expired", (("API key", "pdk_wrong"),), ".form .main")],
    "parts/state-editor.js": [
        Walk(
            "objects/Drawer/top",
            ("Add value", ("Name", "pens"), ("Value", "7"), "Review changes"),
            existing="perdure/state/Drawer/top",
        )
    ],
    "pages/cluster.js": [
        Walk("cluster", ("Drain",), amended={"cluster": {"is_single_node": False}})
    ],
    "pages/deployments.js": [Walk("deployments", ("Remove 1 unused",))],
    "pages/hooks.js": [
        Walk(
            "hooks",
            ("New hook", _NAME, ("URL or handler", _HANDLER)),
            existing="perdure/hooks",
        ),
        Walk(
            "hooks",
            ("New webhook", _NAME, ("Target", _HANDLER), ("Signature", "none")),
            existing="perdure/webhooks",
        ),
    ],
    "pages/limits.js": [
        Walk(
            "limits",
            ("New rule", ("Scope", "@taken"), ("Concurrency limit", "9")),
            existing="perdure/limits",
        ),
        Walk(
            "limits",
            ("New member", ("Handlers", "Desk/*"), ("Shared pool", "@taken"), ("Priority", "1")),
            existing="perdure/limits",
        ),
    ],
    "pages/sources.js": [
        Walk(
            "sources",
            ("New Kafka cluster", _NAME, ("Brokers", "127.0.0.1:2")),
            existing="kafka-clusters",
        ),
        Walk(
            "sources",
            ("New database", _NAME, ("Address", "host=127.0.0.1\ndbname=other")),
            existing="perdure/databases",
        ),
        Walk("sources", ("New subscription", ("Topic", "orders"), ("Target", "Desk/write"))),
    ],
    "pages/streams.js": [
        Walk(
            "streams",
            ("New subscription", _NAME, ("Streams", "other/*"), ("Target", _HANDLER)),
            existing="perdure/stream-subscriptions",
        )
    ],
}
"""The walks for the forms and dialogs of each module, one for each."""

HARMLESS = {
    "pages/compare.js": 1,
    "pages/invocations.js": 1,
    "parts/export.js": 1,
    "parts/forms.js": 1,  # the dialog around its form
    "parts/guarded-form.js": 1,  # counted where it is used
    "parts/key-list.js": 1,
    "parts/rollback.js": 1,  # the report afterwards
    "parts/suggestions.js": 1,
}
"""The number of forms and dialogs in each module that make no change of their own."""

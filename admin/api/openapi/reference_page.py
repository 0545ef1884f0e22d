"""Writes docs/admin-api.md from the routes of the admin API.

``python -m perdure.admin.api.openapi.reference_page > docs/admin-api.md``. A test holds the two
together.
"""

from collections.abc import Iterator
from typing import Any, get_args

import msgspec

from perdure.admin.api.application import ROUTES
from perdure.admin.api.routes import Route
from perdure.node.access.rights import Entry

_INTRODUCTION = """\
# The admin API

The node serves this API on its admin port, 9070 by default, over HTTP/1.1 and HTTP/2. Tools for Restate's admin API
work with it, including those that use [SQL](sql.md). Every path also exists under `/v2` to `/v5`.

- `GET /openapi` returns an OpenAPI 3.1 document. It has the schemas of the types that are named below.
- Bodies are JSON with `content-type: application/json`. Below `/perdure/`, an unknown field is an error (422).
- Any other field or query parameter that has no effect causes a `Warning` header and the log event `admin.field.ignored`. A
  misspelt or misplaced `dry_run`, `public` or `version` is an error (422) on every path.
- Every error is `{"message": "[CODE] what failed, what to do", "restate_code": "CODE"}`;
  [errors/](errors/README.md) has a page for each code.
- An object's key is percent-encoded in a path. Browsers remove the keys `.` and `..` from paths: leave that part of the path
  empty, and add `?key=..`.
- While the port is closed, each request needs an API key, `authorization: Bearer pdk_…`, with the right that the tables
  name. *any*: every key will do. *free*: no key is needed. [Security](security.md) has the rights of each role.
- You can use any node of a cluster. It forwards a request about an invocation or an object to the leader of the
  partition. If there is no leader for 30 seconds, the request fails with 503 (PART0001).
- Queues can't be paused: requests to `/vqueues` are rejected with 501.
"""  # noqa: E501 (lines of a page)

# Heading of each group, and what its table can't say.
_SECTIONS = {
    "node": ("The node", ""),
    "deployments": (
        "Deployments",
        "A deployment without a `uri` has the `arn` of an AWS Lambda function.",
    ),
    "services": (
        "Services",
        "Settings changed here last until the service is registered again.",
    ),
    "invocations": (
        "Invocations",
        "404: there is no such invocation. 409 and 425: its state doesn't allow the request.",
    ),
    "schedules": (
        "Schedules",
        "[Schedules](schedules.md) explains the fields. A name with a slash is one segment: "
        "`Reports%2Frun`.",
    ),
    "subscriptions": ("Subscriptions", "[Kafka](kafka.md) explains what they do."),
    "streams": (
        "Streams",
        "Writers use the [ingress](streams.md). [Workers for streams](stream-subscriptions.md) "
        "explains the subscriptions. A name with a slash is one segment: `chat%2Farchive`.",
    ),
    "reading": (
        "Reading invocations and state",
        "Statuses: `scheduled`, `pending` (waits for its object's key), `ready`, `running`, "
        "`backing-off`, `suspended`, `paused`, `completed`; separate several with commas.\n\n"
        "A page may end before `limit`, because it has at most 8 MiB. Request the next page while "
        "the response has a `cursor`. `order=newest` sorts by creation; for other orders use "
        "[SQL](sql.md).",
    ),
    "limits": (
        "Limits",
        "[Scopes and rules](limits.md). Compatible clients use `/limits/rules`.",
    ),
    "cluster": (
        "The cluster",
        "LSNs of other nodes are up to about a second old. A single node accepts the GET requests "
        "of this section and the next, and rejects changes with 409 (MEMB0001).",
    ),
    "logs": (
        "Logs",
        "An unsafe close is for logs whose disks are lost for good: "
        "[when and how](disaster-recovery.md#recovering-a-log-after-losing-several-disks).",
    ),
    "metadata": ("Metadata", ""),
    "access": (
        "Access",
        "`services` and `handlers` of a grant may end in `*`, and its `keys` "
        "are prefixes of object keys.",
    ),
    "hooks": (
        "Hooks",
        "[hooks.md](hooks.md) has the events and what receivers get.",
    ),
    "views": ("Views of the web UI", "Filters and queries that users of the web UI share."),
}

_ENTRIES: dict[str, str] = {Entry.FREE: "*free*", Entry.ANY_CALLER: "*any*"}


def text() -> str:
    """Returns the whole page."""
    return "\n".join([_INTRODUCTION, *_sections()])


def _sections() -> Iterator[str]:
    for group, (heading, notes) in _SECTIONS.items():
        yield f"## {heading}\n"
        yield "| request | right | what it does | response |"
        yield "| --- | --- | --- | --- |"
        for route in ROUTES:
            if route.group == group and route.only is None:
                right = _ENTRIES.get(route.right, route.right)
                yield f"| {_request(route)} | {right} | {_summary(route)} | {_responses(route)} |"
        yield ""
        if notes:
            yield f"{notes}\n"


def _request(route: Route[Any]) -> str:
    query = "&".join(f"{parameter.name}=" for parameter in route.query)
    return f"`{route.method} {route.pattern}{'?' if query else ''}{query}`"


def _summary(route: Route[Any]) -> str:
    parts = [route.describe()]
    if route.body is not None:
        items = get_args(route.body)  # of a list
        fields = msgspec.structs.fields(items[0] if items else route.body)
        names = ", ".join(f"`{field.name}`" for field in fields)
        parts.append(f"Body: {'a list of ' * bool(items)}{names}.")
    return " ".join(parts).replace("|", "\\|")


def _responses(route: Route[Any]) -> str:
    """Returns the type of the response, and the meaning of each status if there are several."""
    types = dict.fromkeys(f"`{_name(each.body)}`" for each in route.successes if each.body)
    meanings = [f"{each.status}: {each.describe()}" for each in route.successes]
    is_plain = len(meanings) == 1 and route.successes[0].status == 200
    return " ".join([", ".join(types), *([] if is_plain else meanings)]).strip()


def _name(body: type) -> str:
    items = get_args(body)
    return f"[{items[0].__name__}]" if items else body.__name__


if __name__ == "__main__":
    print(text(), end="")

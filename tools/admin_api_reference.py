"""Generates docs/admin-api.md from the admin API's routes.

Run ``make generate`` to update the page. A test checks that it is up to date.
"""

from collections.abc import Iterator
from typing import Any, get_args

import msgspec

from perdure.access.permissions import PublicAccess
from perdure.admin.api.application import ROUTES
from perdure.admin.api.http.routes import Route
from perdure.admin.api.openapi.schema_names import published_title

_INTRODUCTION = """\
# Admin API

<!-- This page is generated. To update it, run `make generate`. -->

Use the admin API to manage deployments, invocations and the cluster. Every node serves it on its admin port (9070 by default) over
HTTP/1.1 and HTTP/2. Tools built for Restate's admin API work with it, including those that use [SQL](sql.md). Every path is also
available under the prefixes `/v2` to `/v5`.

- **Schemas.** `GET /openapi` returns an OpenAPI 3.1 document with the schemas of all the types on this page.
- **Authentication.** If the port requires authentication, send an API key as `authorization: Bearer pdk_…`. The tables list the
  permission that each request needs: *any* means that any valid key is accepted, and *free* that no key is required. See
  [Authentication and permissions](security.md) for the permissions of each role.
- **Request bodies.** Send JSON with `content-type: application/json`.
- **Unknown fields.** Under `/perdure/`, an unknown field is rejected with 422. Any other field or query parameter that has no effect
  produces a `Warning` header and the log event `admin.field.ignored`. However, a misspelt or misplaced `dry_run`, `public` or
  `version` is rejected with 422 on every path.
- **Errors.** All errors have the form `{"message": "[CODE] what failed, what to do", "restate_code": "CODE"}`. Each code has a page
  in the [error reference](errors/README.md).
- **Object keys.** Percent-encode keys in paths. Because browsers remove `.` and `..` from paths, pass those two keys as a query
  parameter (`?key=..`) and leave the path segment empty.
- **Clusters.** You can send requests to any node, which forwards requests about an invocation or object to the partition's leader.
  If the partition has no leader for 30 seconds, the request fails with 503 (PART0001).
- **Pausing queues** is not supported. Requests to `/vqueues` are rejected with 501.
"""  # noqa: E501 (lines of a page)

# The heading of each route group, and the notes that follow its table.
_SECTIONS = {
    "node": ("Node", ""),
    "deployments": (
        "Deployments",
        "A deployment has either a `uri` or the `arn` of an AWS Lambda function.",
    ),
    "services": (
        "Services",
        "Overrides survive deploys of workers. For a service at an address, they last until it is "
        "registered again.",
    ),
    "invocations": (
        "Invocations",
        "These endpoints return 404 if the invocation doesn't exist, and 409 or 425 if its "
        "current status doesn't allow the operation.",
    ),
    "schedules": (
        "Schedules",
        "See [Cron schedules](schedules.md) for the fields. Percent-encode any slash in a name: "
        "`Reports%2Frun`.",
    ),
    "subscriptions": (
        "Subscriptions",
        "See [Kafka](kafka.md) and [PostgreSQL outbox](postgres.md) for how subscriptions work.",
    ),
    "streams": (
        "Streams",
        "To write to a stream, use the [ingress](streams.md). See [Stream "
        "consumers](stream-subscriptions.md) for how subscriptions work. Percent-encode any slash "
        "in a name: `chat%2Farchive`.",
    ),
    "reading": (
        "Reading invocations and state",
        "You can filter by one or more comma-separated statuses: `scheduled`, `pending` (waiting "
        "for its object's key), `ready`, `running`, `backing-off`, `suspended`, `paused` and "
        "`completed`.\n\nPages are limited to 8 MiB, so a page may contain fewer than `limit` "
        "items. Keep requesting pages until the response has no `cursor`. `order=newest` sorts by "
        "creation time; for any other order, use [SQL](sql.md).",
    ),
    "limits": (
        "Concurrency and rate limits",
        "See [Concurrency limits, rate limits and queues](limits.md). Restate-compatible clients "
        "use `/limits/rules`.",
    ),
    "cluster": (
        "Cluster",
        "LSNs reported for other nodes can be about a second out of date. A single node accepts "
        "the GET requests in this section and the next, but rejects changes with 409 (MEMB0001).",
    ),
    "logs": (
        "Logs",
        "Use an unsafe close only if a log's disks are permanently lost. See "
        "[Disaster recovery](disaster-recovery.md#recovering-a-cluster).",
    ),
    "metadata": ("Metadata", ""),
    "access": (
        "Authentication and permissions",
        "In a grant, `services` and `handlers` may end in a `*` wildcard, and `keys` lists "
        "prefixes of object keys.",
    ),
    "hooks": (
        "Hooks",
        "See [Failure notifications](hooks.md) for the event types and payloads.",
    ),
    "views": (
        "Shared views",
        "Shared views are filters and queries that are available to all users of the web UI.",
    ),
}

_ENTRIES: dict[str, str] = {PublicAccess.FREE: "*free*", PublicAccess.ANY_CALLER: "*any*"}


def text() -> str:
    """Returns the reference page as Markdown."""
    return "\n".join([_INTRODUCTION, *_sections()])


def _sections() -> Iterator[str]:
    for group, (heading, notes) in _SECTIONS.items():
        yield f"## {heading}\n"
        yield "| Request | Permission | Description | Response |"
        yield "| --- | --- | --- | --- |"
        for route in ROUTES:
            if route.group == group and route.only is None:
                access = _ENTRIES.get(route.permission, route.permission)
                yield f"| {_request(route)} | {access} | {_summary(route)} | {_responses(route)} |"
        yield ""
        if notes:
            yield f"{notes}\n"


def _request(route: Route[Any]) -> str:
    query = "&".join(f"{parameter.name}=" for parameter in route.query)
    return f"`{route.method} {route.pattern}{'?' if query else ''}{query}`"


def _summary(route: Route[Any]) -> str:
    parts = [route.describe()]
    if route.body is not None:
        items = get_args(route.body)  # the item type, if the body is a list
        fields = msgspec.structs.fields(items[0] if items else route.body)
        names = ", ".join(f"`{field.encode_name}`" for field in fields)
        parts.append(f"Body: {'a list of ' * bool(items)}{names}.")
    return " ".join(parts).replace("|", "\\|")


def _responses(route: Route[Any]) -> str:
    """Describes a route's successful responses in Markdown.

    Lists the body types, followed by each status code and its meaning. The status codes are left
    out if the only one is 200.
    """
    types = dict.fromkeys(f"`{_name(each.body)}`" for each in route.successes if each.body)
    meanings = [f"{each.status}: {each.describe()}" for each in route.successes]
    is_plain = len(meanings) == 1 and route.successes[0].status == 200
    return " ".join([", ".join(types), *([] if is_plain else meanings)]).strip()


def _name(body: type) -> str:
    items = get_args(body)
    return f"[{published_title(items[0].__name__)}]" if items else published_title(body.__name__)


if __name__ == "__main__":
    print(text(), end="")

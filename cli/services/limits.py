"""``perdure limits``: manages concurrency limits, rate limits, debouncing and batching."""

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.options import CliContext, CommandGroup, admin_options, identifier
from perdure.cli.output import emit_facts, emit_rows, print_message, print_problems
from perdure.core.left_out import NEW_LIMIT_NOTICE
from perdure.core.pool_names import as_name, split_pattern, unquote_part

_PATH = "/perdure/limits"
_MEMBERS = f"{_PATH}/members"
_FIELDS = ("concurrency", "rate", "burst", "queue", "weight", "rank", "idle")

_GATHERINGS = "/perdure/gatherings"


@click.group(cls=CommandGroup)
def limits() -> None:
    """Manage concurrency limits, rate limits and batching."""


@limits.command("set")
@click.argument("pattern")
@click.option(
    "--concurrency",
    type=click.IntRange(0),
    help="Maximum number of concurrent invocations. Use 0 to hold all new ones.",
)
@click.option(
    "--rate",
    type=identifier,
    metavar="STARTS/TIME",
    help="Maximum rate at which invocations start, such as 300/1m.",
)
@click.option(
    "--burst",
    type=click.IntRange(1),
    help="Number of invocations that --rate lets start in a burst. By default, starts are spread "
    "evenly.",
)
@click.option(
    "--queue",
    type=click.IntRange(0),
    help="Maximum number of waiting invocations. Further calls are rejected with status 429.",
)
@click.option(
    "--weight",
    type=click.IntRange(1),
    help="Share of capacity relative to sibling pools.  [default: 1]",
)
@click.option(
    "--rank",
    type=click.IntRange(0),
    help="Order in which calls enter shared pools, lowest rank first.  [default: 50]",
)
@click.option(
    "--idle",
    type=identifier,
    metavar="DURATION",
    help="Suspend invocations that have been idle for this long, to free their slots.",
)
@click.option(
    "--unlimited", is_flag=True, help="Exempt the pattern from broader rules such as `*`."
)
@click.option("--description", help="Description of the rule.")
@click.option("--disabled", is_flag=True, help="Save the rule without enforcing it.")
@admin_options
def set_(
    context: CliContext,
    pattern: str,
    unlimited: bool,
    description: str | None,
    disabled: bool,
    **fields: int | str | None,
) -> None:
    """Create or replace a concurrency, rate or queue limit.

    PATTERN is `scope`, `scope/key` or `scope/key/key`, or `@name` for a shared pool. A `*` matches
    any scope or key, and limits each one separately. Invocations that are already running are not
    affected.
    """
    given = {name: fields[name] for name in _FIELDS if fields[name] is not None}
    if unlimited and "concurrency" in given:
        raise click.UsageError("--unlimited and --concurrency are mutually exclusive")
    if not given and not unlimited:
        raise click.UsageError("pass at least one limit, such as --concurrency N, or --unlimited")
    rule: Document = {"pattern": pattern, "disabled": disabled, **given}
    if description is not None:
        rule["description"] = description
    document = context.client.request("PUT", _PATH, rule).document

    def show_rule() -> None:
        _emit_rules([document])
        if given.keys() & {"concurrency", "rate"} and not disabled:
            print_message(NEW_LIMIT_NOTICE)

    context.emit(document, show_rule)
    print_problems([document])


@limits.command()
@click.argument("handlers")
@click.argument("pool")
@click.option(
    "--urgency",
    type=click.IntRange(0, 7),
    help="Priority of these calls, where 0 is the highest. Callers can't override it.",
)
@click.option(
    "--rank",
    type=click.IntRange(0),
    help="Order in which calls enter shared pools, lowest rank first.  [default: 50]",
)
@click.option(
    "--disabled",
    is_flag=True,
    help="Exclude the handlers from the pool, even if their code declares it.",
)
@admin_options
def join(
    context: CliContext,
    handlers: str,
    pool: str,
    urgency: int | None,
    rank: int | None,
    disabled: bool,
) -> None:
    """Add handlers to a shared pool.

    HANDLERS is a pattern such as `Agent/*`. POOL is a name such as `@openai`, or a template such as
    `@openai/{header:x-tenant}` to limit each tenant separately.
    """
    member: Document = {"handlers": handlers, "pool": pool, "disabled": disabled}
    for name, value in (("urgency", urgency), ("rank", rank)):
        if value is not None:
            member[name] = value
    document = context.client.request("PUT", _MEMBERS, member).document
    context.emit(document, lambda: _emit_members([document]))
    print_problems([document])
    _warn_about_input(pool, "the pool `none`")


@limits.command()
@click.argument("handlers")
@click.argument("pool")
@admin_options
def leave(context: CliContext, handlers: str, pool: str) -> None:
    """Remove handlers from a shared pool.

    New and waiting calls to HANDLERS no longer count towards the limits of POOL.
    """
    context.client.request("DELETE", _MEMBERS, query={"handlers": handlers, "pool": pool})
    left = {"handlers": handlers, "pool": pool}
    context.emit(left, lambda: click.echo(f"{handlers} left {pool}"))


@limits.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List limits and the members of shared pools."""
    document = context.client.get(_PATH)
    rules, members = rows_of(document, "rules"), rows_of(document, "members")

    def emit() -> None:
        _emit_rules(rules)
        if members:
            click.echo()
            _emit_members(members)

    context.emit({"rules": rules, "members": members}, emit)
    print_problems([*rules, *members])


@limits.command()
@click.argument("pool", required=False)
@admin_options
def show(context: CliContext, pool: str | None) -> None:
    """Show how many invocations are running and waiting in each pool, and why.

    To show a single pool, pass its name as POOL, such as `acme`, `@model` or `@model/acme`. The
    pools nested in it are shown too.
    """
    document = context.client.get(_PATH, {"scope": pool} if pool is not None else None)
    pools = rows_of(document, "pools")

    def emit() -> None:
        if not pools:
            emit_facts([("running", "nothing in this pool" if pool else "nothing in any pool")])
            return
        emit_rows(
            [_with_typed_names(row, pool or "") for row in pools],
            {
                "POOL": "pool",
                "RUNNING": "running",
                "LIMIT": lambda row: row.get("limit", "-"),
                "WAITING": "waiting",
                "RULE": lambda row: row.get("rule", "-"),
                "WAITS FOR": _reason,
            },
        )

    context.emit({"pools": pools, "missing": document.get("missing")}, emit)
    if document.get("missing"):
        print_message("Some partitions currently have no leader, so their pools are not shown.")
    names = (str(row["pool"]).split("/") for row in pools)
    lacking = {parts[0] for parts in names if "none" in parts[1:]}
    for template in sorted({str(row["pool"]) for row in rows_of(document, "members")}):
        if template.partition("/")[0] in lacking:
            _warn_about_input(template, "the pool `none`")


@limits.command()
@click.argument("handler")
@click.option(
    "--quiet",
    metavar="TIME",
    help="Debounce: run with the latest input once no call has arrived for this long.",
)
@click.option(
    "--at-most",
    metavar="TIME",
    help="With --quiet, the longest delay after the first call.  [default: 1h]",
)
@click.option(
    "--no-overlap",
    is_flag=True,
    help="Debounce: wait for the previous run to finish. Works with or without --quiet.",
)
@click.option(
    "--within", metavar="TIME", help="Batch: run with all inputs this long after the first call."
)
@click.option(
    "--count",
    type=int,
    help="With --within, run as soon as this many calls have arrived.  [default: 1000]",
)
@click.option(
    "--lists",
    is_flag=True,
    help="With --within, treat each input as a list and concatenate the lists.",
)
@click.option(
    "--by", metavar="TEMPLATE", help="Group calls by this template, such as '{input:/doc}'."
)
@click.option(
    "--off",
    is_flag=True,
    help="Run every call separately, even if the code declares debouncing or batching.",
)
@admin_options
def gather(
    context: CliContext,
    handler: str,
    quiet: str | None,
    at_most: str | None,
    no_overlap: bool,
    within: str | None,
    count: int | None,
    lists: bool,
    by: str | None,
    off: bool,
) -> None:
    """Debounce or batch calls to a handler.

    HANDLER has the form `Service/handler`. Several calls are combined into a single run, which
    receives either the latest input (--quiet) or an array of all inputs (--within). Every caller
    receives the result of that run.
    """
    wanted: Document = {
        "quiet": quiet,
        "at_most": at_most,
        "overlap": False if no_overlap else None,
        "within": within,
        "count": count,
        "lists": lists or None,
        "by": by,
        "off": off or None,
    }
    given = {name: value for name, value in wanted.items() if value is not None}
    if not given:
        raise click.UsageError("pass --quiet, --no-overlap, --within or --off")
    document = context.client.request("PUT", _gathering_path(handler), given).document
    context.emit(document, lambda: _emit_gatherings([document]))
    _warn_about_input(by or "", "one group")


@limits.command()
@click.argument("handler")
@admin_options
def ungather(context: CliContext, handler: str) -> None:
    """Remove a handler's debouncing or batching override.

    Any settings that the code of HANDLER declares apply again.
    """
    context.client.request("DELETE", _gathering_path(handler))
    context.emit({"removed": handler}, lambda: click.echo(f"removed {handler}"))


@limits.command()
@admin_options
def gathered(context: CliContext) -> None:
    """List handlers that debounce or batch calls."""
    rows = rows_of(context.client.get(_GATHERINGS), "gatherings")
    context.emit({"gatherings": rows}, lambda: _emit_gatherings(rows))


@limits.command()
@click.argument("pattern")
@admin_options
def remove(context: CliContext, pattern: str) -> None:
    """Remove a limit.

    If your code declares a default limit for PATTERN, that default applies again.
    """
    context.client.request("DELETE", _PATH, query={"pattern": pattern})
    context.emit({"removed": pattern}, lambda: click.echo(f"removed {pattern}"))


def _with_typed_names(row: Document, pool: str) -> Document:
    """Replaces the hashes in a pool's row with the values that the user typed in ``pool``."""
    typed = {as_name(unquote_part(part)): part for part in split_pattern(pool)[1:] if part != "*"}
    return row | {
        field: "/".join(typed.get(name, name) for name in str(row[field]).split("/"))
        for field in ("pool", "rule", "waits_for")
        if field in row
    }


def _warn_about_input(template: str, shared: str) -> None:
    """Warns if ``template`` groups calls by ``{input:...}``, which can't read encrypted inputs.

    ``shared`` names the pool or group that all encrypted calls would end up in. The server can't
    tell whether callers encrypt their payloads, so every such template triggers the warning.
    """
    if "{input:" in template:
        print_message(
            f"Warning: the server can't read encrypted inputs, so with {template} all encrypted "
            f"calls share {shared}. If callers encrypt, declare the template in the handler's "
            "code, or use {header:NAME} or {key}."
        )


def _gathering_path(handler: str) -> str:
    service, slash, name = handler.strip().partition("/")
    if not (service and slash and name) or "/" in name:
        raise click.BadParameter(
            f"{handler!r} is not a valid handler: use the form Service/handler"
        )
    return path_to(_GATHERINGS, service, name)


def _emit_gatherings(rows: list[Document]) -> None:
    emit_rows(
        rows,
        {
            "HANDLER": lambda row: f"{row.get('service')}/{row.get('handler')}",
            "RUNS": _describe_gathering,
            "BY": lambda row: row.get("by") or "-",
            "FROM": lambda row: "operator" if row.get("modified_at") else "code",
        },
    )


def _describe_gathering(row: Document) -> str:
    if problem := row.get("problem"):
        return f"each call: {problem}"
    if row.get("off"):
        return "each call"
    in_order = ", without overlap" if row.get("overlap") is False else ""
    if row.get("quiet"):
        wait = f"after {row['quiet']} of quiet or at most {row.get('at_most')}"
        return f"the last call, {wait}{in_order}"
    if in_order:
        return f"the last call{in_order}"
    lists = " of lists" if row.get("lists") else ""
    return f"up to {row.get('count')} calls{lists} within {row.get('within')}"


def _reason(row: Document) -> str:
    """Describes why a pool's invocations are waiting, for the WAITS FOR column.

    The cause is a concurrency limit, a rate limit, or a pause requested with ``RetryLater``.
    """
    if not row.get("waits_for"):
        return "-"
    if row.get("is_held"):
        return f"a hold on {row['waits_for']} (RetryLater), until {row.get('next_at')}"
    if row.get("next_at"):
        return f"the rate of {row['waits_for']}, until {row['next_at']}"
    return f"a slot in {row['waits_for']}"


def _emit_rules(rules: list[Document]) -> None:
    emit_rows(
        rules,
        {
            "PATTERN": "pattern",
            "CONCURRENCY": lambda row: row.get("concurrency", "unlimited"),
            "STATE": _state,
            "RATE": _rate,
            "QUEUE": lambda row: row.get("queue", "-"),
            "MORE": _others,
            "FROM": _origin,
            "CHANGED": "modified_at",
            "DESCRIPTION": "description",
        },
    )


def _origin(row: Document) -> str:
    for field, text in (("declared_by", "code"), ("overrides", "operator, overrides code")):
        if isinstance(services := row.get(field), list):
            return f"{text} ({', '.join(services)})"
    return "operator"


def _state(row: Document) -> str:
    return "disabled" if row.get("disabled") else "active"


def _rate(row: Document) -> str:
    burst = f", burst {row['burst']}" if row.get("burst") else ""
    return f"{row['rate']}{burst}" if row.get("rate") else "-"


def _others(row: Document) -> str:
    usual = {"weight": 1, "rank": 50}
    names = (name for name in ("weight", "rank", "idle") if name in row)
    given = (f"{name} {row[name]}" for name in names if row[name] != usual.get(name))
    return ", ".join(given) or "-"


def _emit_members(members: list[Document]) -> None:
    emit_rows(
        members,
        {
            "HANDLERS": "handlers",
            "POOL": "pool",
            "URGENCY": lambda row: row.get("urgency", "-"),
            "STATE": _state,
        },
    )

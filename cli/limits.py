"""``perdure limits``: limits how many invocations run, start and wait, in pools."""

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.options import CliContext, CommandGroup, admin_options, identifier
from perdure.cli.output import emit_facts, emit_rows, print_message

_PATH = "/perdure/limits"
_MEMBERS = f"{_PATH}/members"
_FIELDS = ("concurrency", "rate", "burst", "queue", "weight", "rank", "idle")

_GATHERINGS = "/perdure/gatherings"


@click.group(cls=CommandGroup)
def limits() -> None:
    """Limit how many invocations run, start and wait in scopes and shared pools."""


@limits.command("set")
@click.argument("pattern")
@click.option("--concurrency", type=click.IntRange(0), help="So many may run. 0: nothing starts.")
@click.option(
    "--rate", type=identifier, metavar="STARTS/TIME", help="So many may start, such as 300/1m."
)
@click.option("--burst", type=click.IntRange(1), help="Starts of the rate that may come at once.")
@click.option("--queue", type=click.IntRange(0), help="So many may wait. Further calls get 429.")
@click.option("--weight", type=click.IntRange(1), help="Turns for one of the others beside it.")
@click.option("--rank", type=click.IntRange(0), help="Shared pools: calls enter the lowest first.")
@click.option(
    "--idle",
    type=identifier,
    metavar="DURATION",
    help="Suspend attempts that only wait, after this.",
)
@click.option("--unlimited", is_flag=True, help="Free the pattern from wider rules, such as `*`.")
@click.option("--description", help="A note for people.")
@click.option("--disabled", is_flag=True, help="Keep the rule without effect.")
@admin_options
def set_(
    context: CliContext,
    pattern: str,
    unlimited: bool,
    description: str | None,
    disabled: bool,
    **fields: int | str | None,
) -> None:
    """Create or replace the rule of PATTERN: `scope`, `scope/key` or `scope/key/key`.

    `*` stands for any scope or key, each of which has its own count. `@name` is a shared pool,
    which handlers join. What runs goes on.
    """
    given = {name: fields[name] for name in _FIELDS if fields[name] is not None}
    if unlimited and "concurrency" in given:
        raise click.UsageError("--unlimited and --concurrency contradict each other")
    if not given and not unlimited:
        raise click.UsageError("say what is limited, such as --concurrency N, or --unlimited")
    rule: Document = {"pattern": pattern, "disabled": disabled, **given}
    if description is not None:
        rule["description"] = description
    document = context.client.request("PUT", _PATH, rule).document
    context.emit(document, lambda: _emit_rules([document]))


@limits.command()
@click.argument("handlers")
@click.argument("pool")
@click.option("--urgency", type=click.IntRange(0, 7), help="0 goes first. Callers can't change it.")
@click.option("--rank", type=click.IntRange(0), help="Calls enter the lowest first.")
@click.option("--disabled", is_flag=True, help="Don't count them there, whatever their code says.")
@admin_options
def join(
    context: CliContext,
    handlers: str,
    pool: str,
    urgency: int | None,
    rank: int | None,
    disabled: bool,
) -> None:
    """Count calls of HANDLERS in the shared POOL.

    HANDLERS are like 'Agent/*'. POOL is like '@openai', or '@openai/{header:x-tenant}' for one
    part of it per tenant.
    """
    member: Document = {"handlers": handlers, "pool": pool, "disabled": disabled}
    for name, value in (("urgency", urgency), ("rank", rank)):
        if value is not None:
            member[name] = value
    document = context.client.request("PUT", _MEMBERS, member).document
    context.emit(document, lambda: _emit_members([document]))
    _warn_about_input(pool, "the pool `none`")


@limits.command()
@click.argument("handlers")
@click.argument("pool")
@admin_options
def leave(context: CliContext, handlers: str, pool: str) -> None:
    """Don't count further calls of HANDLERS in the shared POOL."""
    context.client.request("DELETE", _MEMBERS, query={"handlers": handlers, "pool": pool})
    left = {"handlers": handlers, "pool": pool}
    context.emit(left, lambda: click.echo(f"{handlers} left {pool}"))


@limits.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List rules with their limits, and the members of shared pools."""
    document = context.client.get(_PATH)
    rules, members = rows_of(document, "rules"), rows_of(document, "members")

    def emit() -> None:
        _emit_rules(rules)
        if members:
            click.echo()
            _emit_members(members)

    context.emit({"rules": rules, "members": members}, emit)


@limits.command()
@click.argument("pool", required=False)
@admin_options
def show(context: CliContext, pool: str | None) -> None:
    """Show what runs and waits, in all pools or in POOL: a scope, or `@name`."""
    document = context.client.get(_PATH, {"scope": pool} if pool is not None else None)
    pools = rows_of(document, "pools")

    def emit() -> None:
        if not pools:
            emit_facts([("running", "nothing in this pool" if pool else "nothing in any pool")])
            return
        emit_rows(
            pools,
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
        print_message("Some partitions have no leader now: their pools are missing.")
    names = (str(row["pool"]).split("/") for row in pools)
    lacking = {parts[0] for parts in names if "none" in parts[1:]}
    for template in sorted({str(row["pool"]) for row in rows_of(document, "members")}):
        if template.partition("/")[0] in lacking:
            _warn_about_input(template, "the pool `none`")


@limits.command()
@click.argument("handler")
@click.option("--quiet", metavar="TIME", help="Run the last call, once no other came for so long.")
@click.option("--at-most", metavar="TIME", help="With --quiet: so long after the first call. 1h.")
@click.option("--within", metavar="TIME", help="Run all calls as one, so long after the first.")
@click.option(
    "--count", type=int, help="With --within: run early at this many calls. Default: 1000."
)
@click.option("--lists", is_flag=True, help="Each call brings a list, and the run gets one of all.")
@click.option("--by", metavar="TEMPLATE", help="Gather what has this in common: {input:/doc}.")
@click.option("--off", is_flag=True, help="Run each call, whatever the code declares.")
@admin_options
def gather(
    context: CliContext,
    handler: str,
    quiet: str | None,
    at_most: str | None,
    within: str | None,
    count: int | None,
    lists: bool,
    by: str | None,
    off: bool,
) -> None:
    """Let one run take several calls of HANDLER: `Service/handler`.

    It gets the last input (--quiet), or an array with all inputs (--within). All callers get its
    result.
    """
    wanted: Document = {
        "quiet": quiet,
        "at_most": at_most,
        "within": within,
        "count": count,
        "lists": lists or None,
        "by": by,
        "off": off or None,
    }
    given = {name: value for name, value in wanted.items() if value is not None}
    if not given:
        raise click.UsageError("say --quiet, or --within, or --off")
    document = context.client.request("PUT", _gathering_path(handler), given).document
    context.emit(document, lambda: _emit_gatherings([document]))
    _warn_about_input(by or "", "one group")


@limits.command()
@click.argument("handler")
@admin_options
def ungather(context: CliContext, handler: str) -> None:
    """Remove the settings of `gather` for HANDLER. Those in its code hold again."""
    context.client.request("DELETE", _gathering_path(handler))
    context.emit({"removed": handler}, lambda: click.echo(f"removed {handler}"))


@limits.command()
@admin_options
def gathered(context: CliContext) -> None:
    """List the handlers that gather calls."""
    rows = rows_of(context.client.get(_GATHERINGS), "gatherings")
    context.emit({"gatherings": rows}, lambda: _emit_gatherings(rows))


@limits.command()
@click.argument("pattern")
@admin_options
def remove(context: CliContext, pattern: str) -> None:
    """Remove the rule of PATTERN. If code declares a default for it, that applies again."""
    context.client.request("DELETE", _PATH, query={"pattern": pattern})
    context.emit({"removed": pattern}, lambda: click.echo(f"removed {pattern}"))


def _warn_about_input(template: str, shared: str) -> None:
    """The server can't tell whether callers encrypt, so this warns about every input template."""
    if "{input:" in template:
        print_message(
            f"Warning: the server can't read encrypted inputs, so with {template} all encrypted "
            f"calls share {shared}. If callers encrypt, declare the template in the handler's "
            "code, or use {header:NAME} or {key}."
        )


def _gathering_path(handler: str) -> str:
    service, slash, name = handler.strip().partition("/")
    if not (service and slash and name) or "/" in name:
        raise click.BadParameter(f"{handler!r} is no handler: write it like Mail/send")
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
    if row.get("quiet"):
        return f"the last call, {row['quiet']} later, at most {row.get('at_most')}"
    lists = " of lists" if row.get("lists") else ""
    return f"up to {row.get('count')} calls{lists} within {row.get('within')}"


def _reason(row: Document) -> str:
    """Returns why invocations of a pool wait: for a place, a rate, or the end of a hold."""
    if not row.get("waits_for"):
        return "-"
    if row.get("is_held"):
        return f"a hold on {row['waits_for']} (RetryLater), until {row.get('next_at')}"
    if row.get("next_at"):
        return f"the rate of {row['waits_for']}, until {row['next_at']}"
    return f"a place in {row['waits_for']}"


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
    burst = f", {row['burst']} at once" if row.get("burst") else ""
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

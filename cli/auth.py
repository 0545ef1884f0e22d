"""``perdure auth``: API keys, the doors of the ports, and tokens."""

import sys
from collections.abc import Iterable
from typing import cast

import click

from perdure.admin.api.parameters import parse_time
from perdure.cli.admin_client import AdminClient, Document, path_to, rows_of
from perdure.cli.auth_sources import allow, disallow, distrust, rules, trust
from perdure.cli.browser import open_page, ui_url
from perdure.cli.grants import last_use, limits_of, rights_of, texts_of
from perdure.cli.options import (
    CliContext,
    CommandGroup,
    admin_options,
    check_token,
    confirm,
    confirm_option,
    confirmed,
    duration,
    identifier,
)
from perdure.cli.output import emit_facts, emit_rows, emit_table, plain, print_message
from perdure.cli.rights_options import rights_document, rights_options
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.limits import API_KEY_EXPIRES_SOON_MS, LOGIN_LINK_MS, SESSION_MS
from perdure.core.text_files import decode_text
from perdure.node.access.keys import PREFIX
from perdure.node.access.rights import Role, make_grant

_TOKEN_DOTS = 2  # in a JSON Web Token; API keys have none
_KEYS_AT = "/perdure/keys"
_DOORS_AT = "/perdure/access"
_PORTS = ("ingress", "admin")
_STRANGERS_SHOWN = 20

_BROWSER_KEY_PREFIX = "browser-"
_BROWSER_KEY_NAME_BITS = 32


@click.group(cls=CommandGroup)
def auth() -> None:
    """Manage API keys, and close ports for callers without one."""


@auth.command()
@admin_options
def status(context: CliContext) -> None:
    """Show open ports, callers without a valid key, issuers, and keys that expire soon."""
    doors, keys = context.client.get(_DOORS_AT), context.client.get(_KEYS_AT)
    soon = [key for key in rows_of(keys, "keys") if _expires_soon(key)]

    def show() -> None:
        _show_doors(doors)
        for title, field in (("CAME WITHOUT A KEY", "strangers"), ("SENT A WRONG KEY", "refused")):
            if callers := _callers(doors, _PORTS, field):
                click.echo()
                emit_table([title, "FROM", "PROGRAM", "REQUESTS", "LAST"], callers)
        if issuers := rows_of(doors, "issuers"):
            click.echo()
            names = ("name", "url", "keys", "failure")
            emit_table(
                ["ISSUER", "URL", "KEYS", "FAILURE"],
                ([each.get(name) for name in names] for each in issuers),
            )
        if soon:
            click.echo()
            emit_table(["KEY", "EXPIRES"], ([key.get("name"), _expiry(key)] for key in soon))

    context.emit({**doors, "expiring_keys": soon}, show)


@auth.command()
@click.argument("name", type=identifier)
@rights_options
@click.option("--expires", metavar="DURATION", callback=duration, help="Such as 90d.")
@click.option(
    "--offline",
    is_flag=True,
    help="Ask no node: print an entry for the access file, and the key to stderr.",
)
@admin_options
def create(
    context: CliContext,
    name: str,
    role: str | None,
    rights: tuple[str, ...],
    services: list[str],
    handlers: list[str],
    keys: list[str],
    expires: int | None,
    offline: bool,
) -> None:
    """Make the API key NAME, and print it. It can't be shown again.

    \b
    caller     calls services, and completes awakeables
    completer  completes awakeables
    viewer     sees everything but payloads and state
    deployer   registers services
    operator   calls services, ends invocations, edits state, operates nodes
    admin      does everything
    """
    body: Document = {"name": name, **rights_document(role, rights, services, handlers, keys)}
    if offline:
        from perdure.cli.access_file_entry import make_entry

        entry, key = make_entry(name, make_grant(role, rights, services, handlers, keys), expires)
        click.echo(entry)
        print_message(f"The key, which can't be shown again: {key.reveal()}")
        return
    if expires is not None:
        body["expires_in_ms"] = expires
    _emit_key(context, context.client.request("POST", _KEYS_AT, body).document)


@auth.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List API keys with their rights. The keys themselves aren't stored."""
    document = context.client.get(_KEYS_AT)
    context.emit_rows(
        document,
        "keys",
        {
            "NAME": "name",
            "BEGINS": lambda key: _newest(key).get("start"),
            "MAY": rights_of,
            "ONLY": limits_of,
            "MADE BY": "made_by",
            "EXPIRES": _expiry,
            "LAST USED": lambda key: last_use(key) or "never",
        },
    )


@auth.command()
@click.argument("name", type=identifier)
@admin_options
def show(context: CliContext, name: str) -> None:
    """Show an API key: its rights, and its secrets while it is rolled."""
    document = context.client.get(path_to(_KEYS_AT, name))

    def show_key() -> None:
        emit_facts(
            [
                ("name", document.get("name")),
                ("may", rights_of(document)),
                ("only", limits_of(document)),
                ("made by", document.get("made_by")),
            ]
        )
        click.echo()
        emit_table(
            ["BEGINS", "MADE", "EXPIRES", "LAST USED"],
            (
                [each.get(name) for name in ("start", "made_at", "expires_at", "last_used_at")]
                for each in rows_of(document, "secrets")
            ),
        )

    context.emit(document, show_key)


@auth.command()
@click.argument("name", type=identifier)
@click.option(
    "--overlap",
    metavar="DURATION",
    default="24h",
    show_default=True,
    callback=duration,
    help="How long the former key stays valid.",
)
@admin_options
def roll(context: CliContext, name: str, overlap: int) -> None:
    """Replace an API key, and print the new one. The former key stays valid for a while."""
    body: Document = {"overlap_ms": overlap}
    _emit_key(
        context, context.client.request("POST", path_to(_KEYS_AT, name, "roll"), body).document
    )


@auth.command()
@click.argument("name", type=identifier)
@admin_options
@confirmed("Refuse all callers that use the key {name} from now on?")
def remove(context: CliContext, name: str) -> None:
    """Remove an API key. Its callers are refused from now on."""
    context.remove(name, path_to(_KEYS_AT, name))


@auth.command("sign-out")
@click.argument("caller", type=identifier)
@admin_options
def sign_out(context: CliContext, caller: str) -> None:
    """Sign a caller out of the web UI in all browsers: key/NAME, or oidc/ISSUER/USER.

    A name without a slash is that of an API key.
    """
    caller = caller if "/" in caller else f"key/{caller}"
    context.client.request("DELETE", path_to("/perdure/sessions", caller))
    context.emit({"signed_out": caller}, lambda: print_message(f"Signed out {caller}."))


_ports_argument = click.argument(
    "ports",
    metavar="[ingress] [admin]",
    nargs=-1,
    required=True,
    type=click.Choice(_PORTS, case_sensitive=False),
)


@auth.command()
@_ports_argument
@confirm_option
@admin_options
def close(context: CliContext, ports: tuple[str, ...], yes: bool) -> None:
    """Close ports for callers without an API key, on all nodes.

    Before it asks, this shows the callers that came without one.
    """
    if not yes:
        found = _callers(context.client.get(_DOORS_AT), ports, "strangers")
        for row in found[:_STRANGERS_SHOWN]:
            print_message(f"  {'  '.join(map(plain, row))}")
        if len(found) > _STRANGERS_SHOWN:
            print_message(f"  and {len(found) - _STRANGERS_SHOWN} more: see `perdure auth status`")
        refused = f"these {len(found)} callers" if found else "callers without an API key"
        confirm(f"Close {' and '.join(ports)}, and refuse {refused}?", yes)
    _change_doors(context, ports, "closed")


@auth.command("open")
@_ports_argument
@confirm_option
@admin_options
def open_(context: CliContext, ports: tuple[str, ...], yes: bool) -> None:
    """Open ports for callers without an API key, on all nodes."""
    confirm(f"Open {' and '.join(ports)} to every caller that reaches a node?", yes)
    _change_doors(context, ports, "open")


for command in (trust, allow, rules, disallow, distrust):
    auth.add_command(command)


@auth.command()
@admin_options
def explain(context: CliContext) -> None:
    """Show what the API key or token on standard input may do, or why it is refused.

    On a terminal, this asks for it and doesn't show it. For a token of another issuer, this lists
    the rules, and the claims that differ. The exit code is 1 if the node refuses the key or the
    token.
    """
    secret = check_token(_read_secret(), "the key or token")
    if secret.startswith(PREFIX):
        client = context.client.with_token(secret)
        document = client.get("/perdure/me")
        client.close()
        context.emit(document, lambda: _show_caller(document))
        return
    document = context.client.request("POST", "/perdure/access/explain", {"token": secret}).document
    context.emit(document, lambda: _show_token(document))
    if document["problem"] is not None:
        raise click.exceptions.Exit(1)


@auth.command()
@click.option(
    "--role",
    type=click.Choice([*Role], case_sensitive=False),
    default=Role.ADMIN.value,
    show_default=True,
    help="What the browser may do.",
)
@click.option("--open", "is_opened", is_flag=True, help="Open the link in a browser.")
@admin_options
def login(context: CliContext, role: str, is_opened: bool) -> None:
    """Print a link that signs a browser in to the web UI.

    The link is good for a minute, and the session for 12 hours. The session has a key of its own,
    which `perdure auth list` shows. To end the session, remove that key.
    """
    client = context.client
    page = ui_url(str(client.get("/perdure/session")["admin_url"]))
    _remove_expired(client)
    name = f"{_BROWSER_KEY_PREFIX}{SystemEntropy().bits(_BROWSER_KEY_NAME_BITS):08x}"
    wanted: Document = {"name": name, "role": role, "expires_in_ms": SESSION_MS}
    key = client.request("POST", _KEYS_AT, wanted).document["key"]
    # The session goes on with a second secret, which nothing but its cookie stands for.
    client.request("POST", f"{_KEYS_AT}/{name}/roll", {"overlap_ms": LOGIN_LINK_MS})
    link = f"{page}#sign-in={key}"

    def show() -> None:
        click.echo(link)
        print_message(f"Open it within a minute. `perdure auth remove {name}` ends the session.")

    context.emit({"url": link, "name": name}, show)
    if is_opened:
        open_page(link)


def _change_doors(context: CliContext, ports: tuple[str, ...], state: str) -> None:
    document = context.client.request("PATCH", _DOORS_AT, dict.fromkeys(ports, state)).document
    context.emit(document, lambda: _show_doors(document))


def _show_doors(document: Document) -> None:
    emit_rows(
        rows_of(document, "doors"),
        {
            "PORT": "port",
            "DOOR": lambda door: "closed" if door.get("is_closed") else "open",
            "THIS NODE": "setting",
            "CLUSTER": "cluster",
            "LISTENS ON": lambda door: "loopback" if door.get("is_local") else "a network",
        },
    )


def _callers(document: Document, ports: Iterable[str], field: str) -> list[list[object]]:
    """Returns port, address, program, requests and last time of each caller in a field."""
    return [
        [door.get("port"), *(each.get(name) for name in ("address", "program", "count", "last_at"))]
        for door in rows_of(document, "doors")
        if str(door.get("port")) in ports
        for each in rows_of(door, field)
    ]


def _emit_key(context: CliContext, document: Document) -> None:
    """Prints a new key alone to stdout, so that scripts can keep it."""

    def show_key() -> None:
        click.echo(document.get("key"))
        print_message(
            "This key can't be shown again. Callers send it as `authorization: Bearer …`."
        )

    context.emit(document, show_key)


def _newest(key: Document) -> Document:
    return next(iter(rows_of(key, "secrets")), {})


def _expiry(key: Document) -> str:
    return str(_newest(key).get("expires_at") or "never")


def _expires_soon(key: Document) -> bool:
    """Returns whether a key expires soon. Those with a short lifetime are meant to."""
    newest = _newest(key)
    if "expires_at" not in newest:
        return False
    ends_at_ms = parse_time(str(newest["expires_at"]))
    is_short = ends_at_ms - parse_time(str(newest["made_at"])) <= API_KEY_EXPIRES_SOON_MS
    return not is_short and ends_at_ms - SystemClock().now_ms() < API_KEY_EXPIRES_SOON_MS


def _remove_expired(client: AdminClient) -> None:
    """Removes the keys of former sessions."""
    now_ms = SystemClock().now_ms()
    for key in rows_of(client.get(_KEYS_AT), "keys"):
        name, newest = str(key["name"]), rows_of(key, "secrets")[0]
        if name.startswith(_BROWSER_KEY_PREFIX) and parse_time(str(newest["expires_at"])) < now_ms:
            client.request("DELETE", f"{_KEYS_AT}/{name}")


def _read_secret() -> str:
    """Reads it from standard input, so that no list of processes shows it."""
    if sys.stdin and sys.stdin.isatty():
        text = str(click.prompt("API key or token", hide_input=True, err=True))
    else:
        try:
            text = decode_text(sys.stdin.buffer.read()) if sys.stdin else ""
        except ValueError as error:
            raise click.UsageError(f"standard input {error}") from error
    if not text.strip():
        raise click.UsageError("standard input is empty: perdure auth explain < FILE")
    return text.strip()


def _show_caller(document: Document) -> None:
    emit_facts(
        [("name", document.get("name")), ("rights", ", ".join(texts_of(document, "rights")))]
    )
    click.echo()
    grants = rows_of(document, "grants")
    emit_table(["MAY", "ONLY"], ([rights_of(each), limits_of(each)] for each in grants))


def _show_token(document: Document) -> None:
    claims = cast(Document, document["claims"])
    emit_facts(
        [
            ("issuer", document["issuer"] or "not trusted"),
            ("accepted", document["problem"] or "yes"),
            *((f"claim {name}", value) for name, value in claims.items()),
        ]
    )
    click.echo()
    emit_table(
        ["FITS", "RULE", "MAY", "ONLY", "DIFFERENT CLAIMS"],
        (
            [
                rule["fits"],
                plain(rule["when"]),
                rights_of(cast(Document, rule["rights"])),
                limits_of(cast(Document, rule["rights"])),
                ", ".join(texts_of(rule, "missed")),
            ]
            for rule in rows_of(document, "rules")
        ),
    )

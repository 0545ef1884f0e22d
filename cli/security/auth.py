"""``perdure auth``: manages API keys, tokens and per-port authentication."""

import sys
from collections.abc import Iterable
from typing import cast

import click

from perdure.access.keys import PREFIX
from perdure.access.permissions import Role, make_grant
from perdure.admin.api.http.parameters import parse_time
from perdure.cli.admin_client import AdminClient, Document, path_to, rows_of
from perdure.cli.browser import open_page, ui_url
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
from perdure.cli.security.auth_sources import allow, disallow, distrust, rules, trust
from perdure.cli.security.grants import last_use, limits_of, rights_of, texts_of
from perdure.cli.security.rights_options import rights_document, rights_options
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import Conflict
from perdure.core.limits import API_KEY_EXPIRES_SOON_MS, SESSION_MS
from perdure.core.text_files import decode_text

# The lifetime of a `perdure auth login` link, which is meant to be opened immediately.
LOGIN_LINK_MS = 60_000


_TOKEN_DOTS = 2  # in a JSON Web Token; API keys have none
_KEYS_AT = "/perdure/keys"
_DOORS_AT = "/perdure/access"
_PORTS = ("ingress", "admin")
_STRANGERS_SHOWN = 20

_BROWSER_KEY_PREFIX = "browser-"
_BROWSER_KEY_NAME_BITS = 32


@click.group(cls=CommandGroup)
def auth() -> None:
    """Manage API keys, tokens and permissions."""


@auth.command()
@admin_options
def status(context: CliContext) -> None:
    """Show which ports require authentication.

    Also lists recent callers that sent no key or an invalid key, the trusted token issuers, and API
    keys that expire soon.
    """
    doors, keys = context.client.get(_DOORS_AT), context.client.get(_KEYS_AT)
    soon = [key for key in rows_of(keys, "keys") if _expires_soon(key)]

    def show() -> None:
        _show_doors(doors)
        for title, field in (("UNAUTHENTICATED", "strangers"), ("INVALID KEY", "refused")):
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
@click.option(
    "--expires",
    metavar="DURATION",
    callback=duration,
    help="Expire the key after this long, such as 90d.  [default: never]",
)
@click.option(
    "--offline",
    is_flag=True,
    help="Don't contact a node. Print an entry for the access file to stdout and the key to "
    "stderr.",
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
    """Create an API key called NAME and print it.

    The key is shown only once. Give it a role with --role, or individual permissions with --right.
    The roles are:

    \b
    caller     Call services and complete awakeables
    completer  Complete awakeables
    viewer     View everything except payloads and state
    service    Connect as a worker
    deployer   Register deployments and connect as a worker
    operator   Call services, manage invocations, edit state and operate nodes
    admin      Do everything
    """
    body: Document = {"name": name, **rights_document(role, rights, services, handlers, keys)}
    if offline:
        from perdure.cli.security.access_file_entry import make_entry

        entry, key = make_entry(name, make_grant(role, rights, services, handlers, keys), expires)
        click.echo(entry)
        print_message(f"Save this key now, because it can't be shown again: {key.reveal()}")
        return
    if expires is not None:
        body["expires_in_ms"] = expires
    _emit_key(context, context.client.request("POST", _KEYS_AT, body).document)


@auth.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List API keys and their permissions.

    The keys themselves are never stored or shown.
    """
    document = context.client.get(_KEYS_AT)
    context.emit_rows(
        document,
        "keys",
        {
            "NAME": "name",
            "PREFIX": lambda key: _newest(key).get("start"),
            "PERMISSIONS": rights_of,
            "RESTRICTED TO": limits_of,
            "CREATED BY": "made_by",
            "EXPIRES": _expiry,
            "LAST USED": lambda key: last_use(key) or "never",
        },
    )


@auth.command()
@click.argument("name", type=identifier)
@admin_options
def show(context: CliContext, name: str) -> None:
    """Show an API key's permissions, expiry and last use.

    While the key NAME is being rotated, both the old and the new secret are listed.
    """
    document = context.client.get(path_to(_KEYS_AT, name))

    def show_key() -> None:
        emit_facts(
            [
                ("name", document.get("name")),
                ("permissions", rights_of(document)),
                ("restricted to", limits_of(document)),
                ("created by", document.get("made_by")),
            ]
        )
        click.echo()
        emit_table(
            ["PREFIX", "CREATED", "EXPIRES", "LAST USED"],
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
    help="How long the old key remains valid.",
)
@admin_options
def roll(context: CliContext, name: str, overlap: int) -> None:
    """Rotate an API key and print the new key.

    The old key of NAME remains valid for the --overlap period, so that callers have time to switch.
    """
    body: Document = {"overlap_ms": overlap}
    _emit_key(
        context, context.client.request("POST", path_to(_KEYS_AT, name, "roll"), body).document
    )


@auth.command()
@click.argument("name", type=identifier)
@admin_options
@confirmed("Revoke the API key {name}? Callers that use it will be rejected.")
def remove(context: CliContext, name: str) -> None:
    """Revoke an API key.

    Requests that use the key NAME are rejected from then on.
    """
    context.remove(name, path_to(_KEYS_AT, name))


@auth.command("sign-out")
@click.argument("caller", type=identifier)
@admin_options
def sign_out(context: CliContext, caller: str) -> None:
    """Sign a caller out of the web UI in all browsers.

    CALLER is `key/NAME` or `oidc/ISSUER/USER`. A name without a slash refers to an API key.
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
    """Require authentication on the ingress port, the admin port or both.

    The change applies to all nodes. Before asking for confirmation, the command lists recent
    callers that sent no key, because they will be rejected.
    """
    if not yes:
        found = _callers(context.client.get(_DOORS_AT), ports, "strangers")
        for row in found[:_STRANGERS_SHOWN]:
            print_message(f"  {'  '.join(map(plain, row))}")
        if len(found) > _STRANGERS_SHOWN:
            print_message(f"  and {len(found) - _STRANGERS_SHOWN} more: see `perdure auth status`")
        refused = f"these {len(found)} callers" if found else "callers without an API key"
        confirm(f"Require authentication on {' and '.join(ports)}, and reject {refused}?", yes)
    _change_doors(context, ports, "closed")


@auth.command("open")
@_ports_argument
@confirm_option
@admin_options
def open_(context: CliContext, ports: tuple[str, ...], yes: bool) -> None:
    """Allow unauthenticated access to the ingress port, the admin port or both.

    The change applies to all nodes.
    """
    confirm(f"Allow anyone who can reach a node to use {' and '.join(ports)} without a key?", yes)
    _change_doors(context, ports, "open")


for command in (trust, allow, rules, disallow, distrust):
    auth.add_command(command)


@auth.command()
@admin_options
def explain(context: CliContext) -> None:
    """Show the permissions of an API key or token, or why it is rejected.

    Reads the key or token from standard input, or prompts for it on a terminal without echoing it.
    For a token, the output lists each of the issuer's rules and the claims that don't match it.
    Exits with code 1 if the node rejects the key or token.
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
    help="Role of the browser session.",
)
@click.option("--open", "is_opened", is_flag=True, help="Open the link in a browser.")
@admin_options
def login(context: CliContext, role: str, is_opened: bool) -> None:
    """Print a link that signs you in to the web UI.

    The link is valid for one minute, and the session lasts 12 hours. Each session has its own API
    key, which appears in `perdure auth list`. Remove that key to end the session early.
    """
    client = context.client
    page = ui_url(str(client.get("/perdure/session")["admin_url"]))
    _remove_expired(client)
    name = f"{_BROWSER_KEY_PREFIX}{SystemEntropy().bits(_BROWSER_KEY_NAME_BITS):08x}"
    wanted: Document = {"name": name, "role": role, "expires_in_ms": SESSION_MS}
    key = client.request("POST", _KEYS_AT, wanted).document["key"]
    # Rotate the key now, so that the secret in the link expires in a minute while the session
    # cookie stays valid.
    client.request("POST", f"{_KEYS_AT}/{name}/roll", {"overlap_ms": LOGIN_LINK_MS})
    link = f"{page}#sign-in={key}"

    def show() -> None:
        click.echo(link)
        print_message(
            f"The link expires in one minute. To end the session, run `perdure auth remove {name}`."
        )

    context.emit({"url": link, "name": name}, show)
    if is_opened:
        open_page(link)


def _change_doors(context: CliContext, ports: tuple[str, ...], state: str) -> None:
    document = context.client.request("PATCH", _DOORS_AT, dict.fromkeys(ports, state)).document
    context.emit(document, lambda: _show_doors(document))
    for door in rows_of(document, "doors"):
        port = door.get("port")
        if port in ports and door.get("is_closed") != (state == "closed"):
            cause = f"doors.{port} in the access file"
            if door.get("setting") != "auto":
                cause = f"the setting {port}.access (PERDURE_{str(port).upper()}__ACCESS)"
            raise Conflict(
                f"the change is saved, but the {port} port is not {state} yet: remove {cause}, "
                "which overrides it"
            )


def _show_doors(document: Document) -> None:
    emit_rows(
        rows_of(document, "doors"),
        {
            "PORT": "port",
            "ACCESS": lambda door: "closed" if door.get("is_closed") else "open",
            "THIS NODE": "setting",
            "CLUSTER": "cluster",
            "LISTENS ON": lambda door: "loopback" if door.get("is_local") else "a network",
        },
    )


def _callers(document: Document, ports: Iterable[str], field: str) -> list[list[object]]:
    """Returns a table row for each client that recently used ``ports`` without a valid key.

    ``document`` is the node's authentication status. ``field`` is ``"strangers"`` for clients that
    sent no key, or ``"refused"`` for clients that sent an invalid one.
    """
    return [
        [door.get("port"), *(each.get(name) for name in ("address", "program", "count", "last_at"))]
        for door in rows_of(document, "doors")
        if str(door.get("port")) in ports
        for each in rows_of(door, field)
    ]


def _emit_key(context: CliContext, document: Document) -> None:
    """Prints a new API key on its own to stdout, so that scripts can capture it.

    A reminder to save the key goes to stderr. With ``--json``, prints ``document`` instead.
    """

    def show_key() -> None:
        click.echo(document.get("key"))
        print_message(
            "Save this key now, because it can't be shown again. Send it as `Authorization: "
            "Bearer …`."
        )

    context.emit(document, show_key)


def _newest(key: Document) -> Document:
    return next(iter(rows_of(key, "secrets")), {})


def _expiry(key: Document) -> str:
    return str(_newest(key).get("expires_at") or "never")


def _expires_soon(key: Document) -> bool:
    """Returns whether a key expires soon, ignoring keys that were created to be short-lived."""
    newest = _newest(key)
    if "expires_at" not in newest:
        return False
    ends_at_ms = parse_time(str(newest["expires_at"]))
    is_short = ends_at_ms - parse_time(str(newest["made_at"])) <= API_KEY_EXPIRES_SOON_MS
    return not is_short and ends_at_ms - SystemClock().now_ms() < API_KEY_EXPIRES_SOON_MS


def _remove_expired(client: AdminClient) -> None:
    """Removes the API keys of expired browser sessions."""
    now_ms = SystemClock().now_ms()
    for key in rows_of(client.get(_KEYS_AT), "keys"):
        name, expiry = str(key["name"]), _newest(key).get("expires_at")
        if name.startswith(_BROWSER_KEY_PREFIX) and expiry and parse_time(str(expiry)) < now_ms:
            client.request("DELETE", f"{_KEYS_AT}/{name}")


def _read_secret() -> str:
    """Reads a key or token from standard input, which keeps it out of process listings."""
    if sys.stdin and sys.stdin.isatty():
        text = str(click.prompt("API key or token", hide_input=True, err=True))
    else:
        try:
            text = decode_text(sys.stdin.buffer.read()) if sys.stdin else ""
        except ValueError as error:
            raise click.UsageError(f"standard input {error}") from error
    if not text.strip():
        raise click.UsageError(
            "standard input is empty: pass the key or token with `perdure auth explain < FILE`"
        )
    return text.strip()


def _show_caller(document: Document) -> None:
    emit_facts(
        [("name", document.get("name")), ("permissions", ", ".join(texts_of(document, "rights")))]
    )
    click.echo()
    grants = rows_of(document, "grants")
    emit_table(
        ["PERMISSIONS", "RESTRICTED TO"], ([rights_of(each), limits_of(each)] for each in grants)
    )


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
        ["MATCHES", "RULE", "PERMISSIONS", "RESTRICTED TO", "MISMATCHED CLAIMS"],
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

"""The ``perdure auth`` subcommands for token issuers, client certificates and proxies."""

import json
from typing import Any, cast

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.options import CliContext, admin_options, confirmed, identifier
from perdure.cli.output import emit_table, plain, print_message
from perdure.cli.security.grants import limits_of, rights_of
from perdure.cli.security.rights_options import rights_document, rights_options

_AT = "/perdure/access/sources"


def _claims(
    context: click.Context, parameter: click.Parameter, value: tuple[str, ...]
) -> dict[str, Any]:
    """Parses ``--when`` options into a dictionary of claims.

    Each option is either ``name=value`` or, for values that aren't strings, a JSON object.
    """
    found: dict[str, Any] = {}
    for text in value:
        if text.lstrip().startswith("{"):
            try:
                found.update(json.loads(text))
            except ValueError as error:
                raise click.BadParameter(
                    f"{text!r} is not valid JSON: {error}", context, parameter
                ) from error
            continue
        name, equals, content = text.partition("=")
        if not equals or not name or not content:
            raise click.BadParameter(f"expected CLAIM=VALUE, not {text!r}", context, parameter)
        found[name] = content
    return found


@click.command()
@click.argument("issuer", type=identifier)
@click.option(
    "--url", required=True, help="URL of the issuer, exactly as it appears in the `iss` claim."
)
@click.option(
    "--audience", required=True, help="Required value of the `aud` claim, such as perdure."
)
@click.option(
    "--jwks-url", help="URL of the issuer's public keys, if it has no discovery document."
)
@click.option("--client-id", help="OAuth client id for the web UI. Enables single sign-on.")
@click.option("--scope", help="OAuth scopes that the web UI requests at sign-in.")
@admin_options
def trust(context: CliContext, issuer: str, **settings: str | None) -> None:
    """Trust tokens from an OpenID Connect issuer.

    ISSUER is a name that you choose. The change applies to all nodes. Callers have no permissions
    until you add a rule with `perdure auth allow`.
    """
    body: Document = {name: value for name, value in settings.items() if value is not None}
    document = context.client.request("PUT", path_to(_AT, issuer), body).document
    context.emit(document, lambda: print_message(_describe(document)))


@click.command()
@click.argument("source", type=identifier)
@click.option(
    "--when",
    metavar="CLAIM=VALUE",
    multiple=True,
    required=True,
    callback=_claims,
    help="Claim that a caller must have, or a JSON object of claims. May be repeated.",
)
@rights_options
@admin_options
def allow(
    context: CliContext,
    source: str,
    when: dict[str, Any],
    role: str | None,
    rights: tuple[str, ...],
    services: list[str],
    handlers: list[str],
    keys: list[str],
) -> None:
    """Grant permissions to callers whose claims match a rule.

    SOURCE is the name of a trusted issuer, `certificates` for client certificates, or `proxy` for
    an authenticating proxy. A caller gets the combined permissions of all matching rules.
    """
    body = {"when": when, **rights_document(role, rights, services, handlers, keys)}
    document = context.client.request("POST", path_to(_AT, source, "rules"), body).document
    context.emit(document, lambda: print_message(f"Added rule {document['id']}."))


@click.command()
@click.argument("source", type=identifier)
@click.argument("rule", type=identifier)
@admin_options
@confirmed("Remove rule {rule}? Callers from {source} will lose the permissions that it grants.")
def disallow(context: CliContext, source: str, rule: str) -> None:
    """Remove a rule that grants permissions.

    Use `perdure auth rules` to look up SOURCE and RULE.
    """
    context.client.request("DELETE", path_to(_AT, source, "rules", rule))
    context.emit({"removed": rule}, lambda: print_message(f"Removed rule {rule}."))


@click.command()
@click.argument("source", type=identifier)
@admin_options
@confirmed("Remove {source} and its rules? Its callers will be rejected.")
def distrust(context: CliContext, source: str) -> None:
    """Stop trusting a source of callers and remove its rules.

    SOURCE is the name of an issuer, `certificates` or `proxy`.
    """
    context.client.request("DELETE", path_to(_AT, source))
    context.emit({"removed": source}, lambda: print_message(f"Removed {source}."))


@click.command()
@admin_options
def rules(context: CliContext) -> None:
    """List the rules for tokens, client certificates and proxies."""
    document = context.client.get(_AT)
    sources = rows_of(document, "sources")

    def show() -> None:
        emit_table(
            ["SOURCE", "RULE", "WHEN", "PERMISSIONS", "RESTRICTED TO", "DEFINED IN"],
            (
                [
                    source.get("name"),
                    rule.get("id"),
                    plain(rule.get("when")),
                    rights_of(rule),
                    limits_of(rule),
                    "access file" if rule.get("is_in_file") else "cluster",
                ]
                for source in sources
                for rule in rows_of(source, "rules") or [cast(Document, {})]
            ),
        )

    context.emit(document, show)


def _describe(source: Document) -> str:
    count = len(rows_of(source, "rules"))
    name = source["name"]
    if count:
        return f"Tokens from {name} are accepted, with {count} rules."
    return (
        f"Tokens from {name} are trusted but have no permissions yet. Grant some with: "
        f"perdure auth allow {name} --when groups=TEAM --role ROLE"
    )

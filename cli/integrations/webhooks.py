"""``perdure webhooks``: manages signed webhooks, which let external systems call handlers."""

import click

from perdure.cli.admin_client import Document, path_to
from perdure.cli.options import CliContext, CommandGroup, admin_options, confirmed, identifier
from perdure.cli.output import emit_facts, print_message

_FACTS = ("url", "verify", "to", "key", "header", "digest", "encoding", "id_header")
_OF_HMAC = ("digest", "encoding")
_AT = "/perdure/webhooks"


@click.group(cls=CommandGroup)
def webhooks() -> None:
    """Receive signed webhooks from other systems."""


@webhooks.command()
@click.argument("name", type=identifier)
@click.option(
    "--verify",
    required=True,
    type=click.Choice(["standard", "stripe", "github", "hmac", "none"]),
    help="Signature scheme that the sender uses.",
)
@click.option(
    "--to",
    required=True,
    metavar="TARGET",
    help="Where to deliver requests: service://Service/handler or awakeable:{input:/path/to/id}.",
)
@click.option(
    "--key", metavar="TEMPLATE", help="Template for the object key, such as '{input:/customer}'."
)
@click.option(
    "--secret",
    "secrets",
    multiple=True,
    metavar="REFERENCE",
    help="Verify requests with the secret in env:NAME or file:/path, which is read on each "
    "node. Repeat the option while rotating the secret.",
)
@click.option("--header", help="With --verify hmac, the header that contains the signature.")
@click.option(
    "--digest",
    type=click.Choice(["sha1", "sha256", "sha512"]),
    help="With --verify hmac, the hash function.  [default: sha256]",
)
@click.option(
    "--encoding",
    type=click.Choice(["hex", "base64"]),
    help="With --verify hmac, the encoding of the signature.  [default: hex]",
)
@click.option(
    "--id-header", help="Header that contains the sender's delivery id, used for deduplication."
)
@click.option(
    "--disabled", is_flag=True, help="Create the webhook, but reject its requests for now."
)
@admin_options
def create(context: CliContext, name: str, **settings: object) -> None:
    """Create or replace the webhook NAME."""
    body: Document = {key: value for key, value in settings.items() if value not in (None, ())}
    document = context.client.request("PUT", path_to(_AT, name), body).document
    context.emit(document, lambda: _show(document))
    print_message("Configure the sender to use this URL.")


@webhooks.command("list")
@admin_options
def list_(context: CliContext) -> None:
    """List webhooks and their targets."""
    document = context.client.get(_AT)
    context.emit_rows(
        document,
        "webhooks",
        {
            "WEBHOOK": "name",
            "VERIFY": "verify",
            "TO": "to",
            "KEY": "key",
            "DISABLED": "disabled",
        },
    )


@webhooks.command()
@click.argument("name", type=identifier)
@admin_options
def describe(context: CliContext, name: str) -> None:
    """Show a webhook, including the URL to give to its sender."""
    document = context.client.get(path_to(_AT, name))
    context.emit(document, lambda: _show(document))


@webhooks.command()
@click.argument("name", type=identifier)
@admin_options
@confirmed("Remove the webhook {name}?")
def remove(context: CliContext, name: str) -> None:
    """Remove a webhook. Further requests to it receive status 404."""
    context.remove(name, path_to(_AT, name))


def _show(document: Document) -> None:
    secrets = document.get("secrets")
    is_hmac = document.get("verify") == "hmac"
    emit_facts(
        [
            ("webhook", document.get("name")),
            *((fact, document.get(fact)) for fact in _FACTS if is_hmac or fact not in _OF_HMAC),
            ("secrets", ", ".join(map(str, secrets)) if isinstance(secrets, list) else None),
            ("disabled", document.get("disabled") or None),
        ]
    )

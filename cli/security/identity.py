"""``perdure identity``: creates and shows the key that signs requests to services."""

from pathlib import Path

import click

from perdure.cli.options import CommandGroup
from perdure.cli.output import emit_facts, emit_json, print_message
from perdure.cli.private_file import write_private


@click.group(cls=CommandGroup)
def identity() -> None:
    """Manage the key that signs requests to services."""


@identity.command()
@click.option(
    "--out",
    required=True,
    type=click.Path(dir_okay=False, path_type=Path),
    help="File to write the private key to. It must not exist yet.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
def create(out: Path, as_json: bool) -> None:
    """Create a signing key and print its public key."""
    from perdure.node.invoker.clients.request_identity import create_signing_key

    key, pem = create_signing_key()
    write_private(out, pem)
    _show(out, key.public_form, as_json)
    print_message(
        "Add the public key to your services (identity_keys), and set "
        "invoker.request-identity-private-key-pem-file on the node to the path of the file."
    )


@identity.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")
def show(file: Path, as_json: bool) -> None:
    """Print the public key for the private key in FILE, in the format that SDKs expect."""
    from perdure.node.invoker.clients.request_identity import read_signing_key

    _show(file, read_signing_key(file).public_form, as_json)


def _show(file: Path, public_form: str, as_json: bool) -> None:
    if as_json:
        emit_json({"file": str(file), "public_key": public_form})
    else:
        emit_facts([("file", file), ("public key", public_form)])

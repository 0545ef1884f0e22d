"""Shared options for granting and restricting permissions in API keys and access rules."""

from collections.abc import Callable

import click

from perdure.access.permissions import Permission, Role, make_grant
from perdure.cli.admin_client import Document


def names(context: click.Context, parameter: click.Parameter, value: str | None) -> list[str]:
    """A click callback that splits a comma-separated option into a list of names."""
    if value is None:
        return []
    found = [name for part in value.split(",") if (name := part.strip())]
    # An empty list means no restriction, so a blank value would grant more than was intended.
    if not found:
        raise click.BadParameter("the value is empty (is a shell variable unset?)")
    return found


def rights_options(command: Callable[..., None]) -> Callable[..., None]:
    """Adds ``--role``, ``--right``, ``--services``, ``--handlers`` and ``--keys`` to a command."""
    for option in (
        click.option(
            "--keys",
            metavar="PREFIXES",
            callback=names,
            help="Restrict access to objects whose keys start with one of these "
            "comma-separated prefixes.",
        ),
        click.option(
            "--handlers",
            metavar="NAMES",
            callback=names,
            help="Restrict access to these handlers, such as 'get,list*'.",
        ),
        click.option(
            "--services",
            metavar="NAMES",
            callback=names,
            help="Restrict access to these services, such as 'Checkout,shop.*'.",
        ),
        click.option(
            "--right",
            "rights",
            multiple=True,
            type=click.Choice([*Permission], case_sensitive=False),
            help="Grant an individual permission instead of a role. May be repeated.",
        ),
        click.option(
            "--role",
            type=click.Choice([*Role], case_sensitive=False),
            help="Grant the permissions of this role.",
        ),
    ):
        command = option(command)
    return command


def rights_document(
    role: str | None,
    rights: tuple[str, ...],
    services: list[str],
    handlers: list[str],
    keys: list[str],
) -> Document:
    """Validates the permission options, and converts them to an admin API request body.

    Raises:
        click.UsageError: No permissions were given, or the restrictions don't apply to them.
    """
    try:
        make_grant(role, rights, services, handlers, keys)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    body: Document = {"rights": [*rights], "services": services, "handlers": handlers, "keys": keys}
    return body if role is None else {**body, "role": role}

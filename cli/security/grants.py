"""Helpers for displaying API keys and their grants.

A grant is a role or a list of permissions, optionally restricted to certain services, handlers or
object keys.
"""

from typing import cast

from perdure.cli.admin_client import Document

_LIMITS = ("services", "handlers", "keys")


def rights_of(grant: Document) -> str:
    """Formats a grant's role and individual permissions."""
    role = [str(grant["role"])] if "role" in grant else []
    return ", ".join([*role, *texts_of(grant, "rights")])


def limits_of(grant: Document) -> str:
    """Formats a grant's restrictions, such as ``services Checkout, shop.*``."""
    found = ((name, ", ".join(texts_of(grant, name))) for name in _LIMITS)
    return "; ".join(f"{name} {texts}" for name, texts in found if texts)


def last_use(key: Document) -> str | None:
    """Returns when an API key was last used, or None if it has never been used.

    A key has several secrets while it is being rotated, and a use of any of them counts.
    """
    secrets = cast("list[Document]", key.get("secrets") or [])
    return max(
        (str(each["last_used_at"]) for each in secrets if "last_used_at" in each), default=None
    )


def texts_of(document: Document, name: str) -> list[str]:
    """Returns a field as a list of strings, which is empty if the field is missing."""
    return [str(each) for each in cast("list[object]", document.get(name) or [])]

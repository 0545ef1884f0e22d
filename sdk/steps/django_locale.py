"""Reads and restores Django's active language and time zone, for a step in another process."""

import sys
from datetime import tzinfo
from typing import NamedTuple


class Locale(NamedTuple):
    language: str | None  # None if translations are deactivated
    zone: tzinfo | None  # None for the default


def read_locale() -> Locale | None:
    """Returns None unless Django is set up."""
    if not _is_set_up():
        return None
    from django.utils import timezone, translation

    # `get_current_timezone` would load the default zone, which a project may never need or have.
    return Locale(translation.get_language(), getattr(timezone._active, "value", None))


def activate_locale(locale: Locale) -> None:
    if not _is_set_up():  # the step's module doesn't use Django
        return
    from django.utils import timezone, translation

    if locale.zone is not None:
        timezone.activate(locale.zone)
    if locale.language is None:
        translation.deactivate_all()
    elif locale.language != translation.get_language():  # loading the catalogs is slow
        translation.activate(locale.language)


def _is_set_up() -> bool:
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    return registry is not None and bool(registry.ready)

"""Loads the payload codec that is configured with a backend's ``codec`` option."""

from functools import cache

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from perdure.sdk.runtime.payloads import UNCHANGED, Payloads, payloads_for


def find_payloads() -> Payloads:
    """Returns a ``Payloads`` that encodes and decodes values with the project's ``codec`` option.

    If no backend sets the option, values pass through unchanged. A project can have only one codec,
    because the same workers run all its tasks and handlers.

    Raises:
        ImproperlyConfigured: Two backends have different codecs.
    """
    backends = getattr(settings, "TASKS", {}).values()
    paths = {each.get("OPTIONS", {}).get("codec") for each in backends} - {None}
    if len(paths) > 1:
        raise ImproperlyConfigured("All backends in TASKS must have the same 'codec' option.")
    return _load(paths.pop()) if paths else UNCHANGED


@cache
def _load(path: str) -> Payloads:
    return payloads_for(import_string(path))

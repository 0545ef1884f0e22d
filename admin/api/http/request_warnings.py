"""Reports ignored request fields and parameters, in ``Warning`` headers and in the log."""

import json
from collections.abc import Sequence
from typing import Any

from perdure.admin.api.http.requests import Response
from perdure.admin.api.http.routes import Route
from perdure.core.structured_logging import logger

log = logger("admin")

# Warnings are limited in number and length, because proxies limit the size of response headers.
WARNINGS_SENT_MAX = 8
WARNING_CHARACTERS_MAX = 200
# How many logged warnings a node remembers, so that a polling client doesn't flood the log.
WARNINGS_LOGGED_MAX = 1000


class RequestWarnings:
    """Adds ``Warning`` headers to responses, and logs each distinct warning once."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str]] = set()

    def attach(self, route: Route[Any], response: Response, warnings: Sequence[str]) -> Response:
        """Returns the response with ``Warning`` headers added, and logs any new warnings.

        Duplicates are dropped, and the number and length of the warnings are capped.
        """
        if not warnings:
            return response
        texts = [each[:WARNING_CHARACTERS_MAX] for each in dict.fromkeys(warnings)]
        del texts[WARNINGS_SENT_MAX:]
        name = f"{route.method} {route.pattern}"
        for text in texts:
            if (name, text) not in self._logged:
                if len(self._logged) >= WARNINGS_LOGGED_MAX:
                    self._logged.clear()
                self._logged.add((name, text))
                log.warning("admin.field.ignored", route=name, notice=text)
        headers = [(b"warning", f"299 - {json.dumps(text)}".encode()) for text in texts]
        return response._replace(headers=[*response.headers, *headers])

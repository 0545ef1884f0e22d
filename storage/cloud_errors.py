"""Reads the text of obstore's errors, for ``storage/cloud_store.py``.

obstore's exception classes say too little. For example, a missing object and a missing bucket raise
the same one, and so do a rejected listing and a lost connection.

The text can't be shown as it is. It may quote credentials, and it includes timings and request IDs,
whereas a node logs a persistent failure only once if its message stays the same.
"""

import re
from collections.abc import Mapping

import msgspec

_DEBUG = "\n\nDebug source:"
_RESPONSE = re.compile(r"non-2xx status code: (?P<status>\d{3}) (?P<phrase>[^:]*)")
# Deletions on Azure are sent as a batch, in which each has a response of its own.
_BATCH_RESPONSE = re.compile(r"Bulk delete .*: (?P<phrase>.*) \(code: (?P<status>\d{3})\)")
_CODE = re.compile(r"<Code>(\w+)</Code>")
# The stores respond in XML, and the token services in JSON. Request IDs follow the first line.
_EXPLANATION = re.compile(r'<(?:Message|Details)>([^<\n]+)|"error_description": ?"([^"\\]+)')
_TRACE = re.compile(r"\s*Trace ID:.*")
_ORIGIN = re.compile(r"Error performing [A-Z]+ \w+://(?:[^/\s]*@)?([^/?\s]+)")
_NETWORK_CAUSES = {
    "TimedOut": "the request timed out",
    "dns error": "the host name can't be resolved",
    "ConnectionRefused": "the connection was refused",
    "InvalidCertificate": "the server's TLS certificate isn't trusted",
    "kind: Connect": "the connection failed",
    "HttpError": "the connection was lost",
}
_GENERIC = re.compile(r"^Generic \w+ error: ")
_QUOTED_VALUE = re.compile(r'(?<=string )"(?:\\.|[^"\\])*"')
# Shorter values, such as "true", aren't secrets, and are likely to occur in a message by chance.
_SECRET_LENGTH_MIN = 8


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """Why a request failed."""

    reason: str  # safe to show
    status: int | None = None  # None if there was no error response
    code: str = ""  # the provider's error code, such as "NoSuchBucket"
    is_for_token: bool = False  # The request was for an access token, and not to the store.


def parse_failure(text: str, environment: Mapping[str, str]) -> Failure:
    """Parses an error's text, replacing the values of the providers' variables with their names."""
    summary, _, debug = text.partition(_DEBUG)
    is_for_token = "Error performing token request" in summary
    status, code = None, ""
    if response := _RESPONSE.search(summary) or _BATCH_RESPONSE.search(summary):
        status, body = int(response["status"]), summary[response.end() :]
        code = match[1] if (match := _CODE.search(body)) else ""
        reason = f"{status} {code or response['phrase']}"
        if explanations := [xml or json for xml, json in _EXPLANATION.findall(body)]:
            reason += ": " + _TRACE.sub("", " ".join(explanations))
    elif cause := next((words for sign, words in _NETWORK_CAUSES.items() if sign in debug), None):
        reason = cause
    else:
        reason = _QUOTED_VALUE.sub('"..."', _GENERIC.sub("", summary))
    # A key that was put in a variable meant for a file's path is quoted in full.
    for name, value in sorted(environment.items(), key=lambda item: -len(item[1])):
        if name.startswith(("GOOGLE_", "AZURE_")) and len(value) >= _SECRET_LENGTH_MIN:
            reason = reason.replace(value, f"${name}")
    reason = " ".join(reason.split()).rstrip(".")
    if origin := _ORIGIN.search(summary):
        reason += f" ({origin[1]})"
    return Failure(reason=reason, status=status, code=code, is_for_token=is_for_token)

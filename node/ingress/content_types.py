"""Content type rules for handlers' input and output.

Bodies are neither parsed nor validated against a JSON schema.
"""

from perdure.core.errors import BadRequest
from perdure.node.registry.model import Handler, InputRules, OutputRules


def check_input(handler: Handler, content_type: str | None, body: bytes) -> None:
    """Checks a request's body and content type against the handler's input rules.

    Raises:
        BadRequest: The handler doesn't accept this input.
    """
    rules = handler.input
    if not content_type and not body and not rules.required:
        return
    reason = _rejection(rules, content_type, body)
    if reason is not None:
        raise BadRequest(f"handler {handler.name!r} {reason}")


def output_content_type(rules: OutputRules, output: bytes) -> str:
    """Returns the content type of a successful response, or an empty string to omit the header."""
    if output or rules.sets_content_type_if_empty:
        return rules.content_type or ""
    return ""


def matches(content_type: str, pattern: str) -> bool:
    """Returns whether a media type matches a pattern, which may be ``*/*`` or ``type/*``.

    The comparison is case-insensitive and ignores parameters.
    """
    if content_type == pattern:
        return True
    actual = content_type.partition(";")[0].strip().lower()
    expected = pattern.partition(";")[0].strip().lower()
    if actual == expected or expected == "*/*":
        return True
    family, slash, subtype = expected.partition("/")
    return bool(slash) and subtype == "*" and actual.partition("/")[0] == family


def is_json(content_type: str) -> bool:
    """Returns whether a media type is ``application/json`` or has the ``+json`` suffix."""
    media = content_type.partition(";")[0].strip().lower()
    return media == "application/json" or media.endswith("+json")


def _rejection(rules: InputRules, content_type: str | None, body: bytes) -> str | None:
    pattern = "*/*" if rules.is_open else rules.content_type
    if pattern is None:
        if rules.required:
            return None if body else "needs a body"
        # Many clients always send a content type, so ignore it if there is no body.
        return "takes no input: send no body" if body else None
    if not content_type:
        return f"needs a content-type header: it accepts {pattern}{_advice(pattern)}"
    if not matches(content_type, pattern):
        # Ignore it here too: the TypeScript SDK declares "no input" as optional input.
        if not body and not rules.required:
            return None
        return f"accepts {pattern}, not {content_type!r}{_advice(pattern)}"
    if rules.json_schema is not None and not body:
        advice = "" if rules.required else "; to send no input, omit the content-type header"
        return f"accepts {pattern}: an empty body is not JSON{advice}"
    return None


def _advice(pattern: str) -> str:
    if pattern != "application/json":
        return ""
    return ". Send the input as a JSON body (with curl, use --json)"

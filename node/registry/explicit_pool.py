"""Selects the shared pool for calls to the built-in handler ``perdure.Limits/take``.

Other handlers declare their pools in advance. This one takes the pool's name as its input.
"""

import msgspec

from perdure.core.errors import BadRequest
from perdure.core.pool_names import as_name
from perdure.engine.tables.invocations import FlowControl, make_flow
from perdure.node.registry.memberships import PARTS_MAX, is_shared_name
from perdure.node.registry.pool_members import HandlerPools, priority_of
from perdure.proto.templates import TemplateValues

SERVICE, HANDLER = "perdure.Limits", "take"


class TakenPool(HandlerPools):
    """Assigns each call to a shared pool, using the call's input as the pool name."""

    def __init__(self) -> None:
        super().__init__([])

    def enter(self, flow: FlowControl | None, values: TemplateValues) -> FlowControl | None:
        """Adds the requested pool to a call's flow control settings, and returns the result.

        The call's input is the pool name. If the name is invalid, ``flow`` is returned unchanged
        (and may be None). The call then fails when the handler runs.
        """
        try:
            pool = name_of(values.input)
        except BadRequest:
            return flow
        scope, limit_key = (flow.scope, flow.limit_key) if flow is not None else ("", "")
        return make_flow(scope, limit_key, priority_of(values.headers), (pool,))


def name_of(content: bytes) -> str:
    """Parses a shared pool's name from a JSON string such as ``"@openai/acme"``.

    The first component must be a valid name. If a later component isn't, its hash is used instead.

    Raises:
        BadRequest: The input is not a valid pool name.
    """
    try:
        parts = msgspec.json.decode(content, type=str).split("/")
    except msgspec.DecodeError:
        parts = []
    if not parts or not is_shared_name(parts[0]) or len(parts) > PARTS_MAX or "" in parts:
        raise BadRequest(
            'the input is not the name of a shared pool: send a JSON string such as "@openai" or '
            '"@openai/acme", with one to three parts'
        )
    return "/".join((parts[0], *map(as_name, parts[1:])))

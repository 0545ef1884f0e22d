"""The built-in ``perdure.Limits`` service, which lets handlers in any SDK wait for a shared pool.

``take`` itself does nothing. However, each call counts against the pool given in its input, so it
returns only once that pool has admitted it.
"""

from perdure.core.errors import BadRequest
from perdure.node.builtin.call import Call, TerminalError
from perdure.node.builtin.services import Access, BuiltinHandler, BuiltinServices
from perdure.node.registry.explicit_pool import HANDLER, SERVICE, name_of
from perdure.node.registry.model import Options


def add_limit_service(services: BuiltinServices) -> None:
    """Registers ``perdure.Limits``. Its completed invocations aren't retained."""
    options = Options(journal_retention_ms=0)
    handler = BuiltinHandler(function=_take, access=Access.HANDLERS, options=options)
    services.add(SERVICE, {HANDLER: handler})


async def _take(call: Call) -> bytes:
    try:
        name_of(call.input)
    except BadRequest as error:
        raise TerminalError(error.http_status, error.message) from error
    return b"null"

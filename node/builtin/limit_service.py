"""The built-in ``perdure.Limits`` service, which lets handlers in any SDK wait for a shared pool.

A caller passes the pool's name to the ``take`` handler. The handler itself does nothing, but the
call counts against the pool. The caller therefore waits until the pool admits the call.
"""

from perdure.core.errors import BadRequest
from perdure.node.builtin.call import Call, TerminalError
from perdure.node.builtin.services import Access, BuiltinHandler, BuiltinServices
from perdure.node.registry.explicit_pool import HANDLER, SERVICE, name_of
from perdure.node.registry.model import Options


def add_limit_service(services: BuiltinServices) -> None:
    """Registers the built-in ``perdure.Limits`` service.

    The service's completed invocations aren't retained.
    """
    options = Options(journal_retention_ms=0)
    handler = BuiltinHandler(function=_take, access=Access.HANDLERS, options=options)
    services.add(SERVICE, {HANDLER: handler})


async def _take(call: Call) -> bytes:
    try:
        name_of(call.input)
    except BadRequest as error:
        raise TerminalError(error.http_status, error.message) from error
    return b"null"

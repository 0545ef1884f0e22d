"""The built-in service ``perdure.Limits``: handlers of any SDK wait for a shared pool.

``take`` does nothing. But each of its calls enters the pool that its input names, so it returns
when the pool has let it start.
"""

from perdure.core.errors import BadRequest
from perdure.node.builtin.call import Call, TerminalError
from perdure.node.builtin.services import Access, BuiltinHandler, BuiltinServices
from perdure.node.registry.explicit_pool import HANDLER, SERVICE, name_of
from perdure.node.registry.model import Options


def add_limit_service(services: BuiltinServices) -> None:
    """Adds ``perdure.Limits``. Its calls leave nothing behind."""
    options = Options(journal_retention_ms=0)
    handler = BuiltinHandler(function=_take, access=Access.HANDLERS, options=options)
    services.add(SERVICE, {HANDLER: handler})


async def _take(call: Call) -> bytes:
    try:
        name_of(call.input)
    except BadRequest as error:
        raise TerminalError(error.http_status, error.message) from error
    return b"null"

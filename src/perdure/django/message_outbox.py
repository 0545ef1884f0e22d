"""The transactional outbox for sends, signals and cancellations.

Messages share the table with tasks, but have their own handler and subscription.
"""

import msgspec
from django.db import Error, connections
from msgspec.structs import replace

from perdure.core.tenants import TENANT_METADATA
from perdure.django import outbox
from perdure.django.json_values import check_size
from perdure.django.messages import Message, post
from perdure.django.payloads import find_payloads
from perdure.django.servers import connect, find_backend
from perdure.sdk.api.context import invocation
from perdure.sdk.api.handlers import Object, handler
from perdure.sdk.api.steps import step
from perdure.sdk.client import own_key
from perdure.sdk.client.async_client import Client
from perdure.sdk.client.signals import has_own_key
from perdure.sdk.client.sync_client import InlineRunner
from perdure.sdk.errors import AccessRefused, Failure, TerminalError
from perdure.sdk.protocol import commands
from perdure.sdk.runtime.handler_attempt import current
from perdure.sdk.serialization.codecs import codec_for
from perdure.sdk.serialization.json_text import to_builtin

_OVERDUE_MINUTES = 5  # the server reads the table every second
# A new field in `Message` would change the recorded fingerprints of `contact_server`.
_SENDER_HEADER = "x-perdure-sender-id"


# Its idempotency keys are task IDs, by which ``get_result`` must find it for any tenant.
class DjangoMessage(Object, elsewhere=True, metadata={TENANT_METADATA: "{}"}):
    """Delivers sends, signals and cancellations from the outbox.

    Messages for the same invocation, object or workflow share a key, called their *lane*, and are
    therefore delivered in order.
    """

    @handler
    async def deliver(self, message: Message) -> None:
        """Delivers one message, and fails if the server rejects it."""
        # The handler must be public for a subscription to call it. Reject ingress calls, which
        # would let any client act with the backend's token.
        if "x-restate-ingress-path" in invocation().headers:
            raise TerminalError("only the outbox may call this handler", code=403)
        if message.kind == "task":
            read_task(message).forward()
            return
        await contact_server(message)
        if not _needs_ingress(message):  # The journal delivers these exactly once.
            current().journal.add(_to_command(message))

    @handler
    async def flush(self) -> None:
        """Returns once all earlier messages with the same key have been delivered."""


HANDLER = f"{DjangoMessage.service_name}/deliver"


@step
def contact_server(message: Message) -> None:
    """Delivers a message through the ingress, or else checks that the target can receive it.

    Most signals, awakeable values and cancellations are delivered afterwards by
    ``DjangoMessage.deliver``, as journaled operations. Those don't report rejections, so
    without this check an undeliverable message would be dropped silently.

    Raises:
        TerminalError: The server rejected the request, or the invocation to be signalled or
            cancelled has already completed.
        PermissionError: The backend's token is invalid. The step will be retried.
    """
    client, run = connect(find_backend(message.backend, may_be_removed=True)), InlineRunner().run
    try:
        if _needs_ingress(message):
            run(_post(message, client))
            return
        status = run(client.request("GET", f"/restate/invocation/{message.id}/status", b"", {}))
    except TerminalError as error:
        if isinstance(error, AccessRefused) and error.code == 401:  # retry until it is fixed
            raise PermissionError(f"the backend's 'token' option is invalid: {error}") from error
        raise TerminalError(f"the server rejected {message}: {error}", code=error.code) from error
    # An awakeable ignores all but its first value, so a late value isn't an error.
    is_awakeable = message.target != message.id
    if msgspec.json.decode(status)["stage"] == "completed" and not is_awakeable:
        raise TerminalError(f"the server rejected {message}: it has completed", code=409)


def with_sender(message: Message, sender: str) -> Message:
    """Adds the ID of the invocation that a send must not join, if there is one."""
    if not sender:
        return message
    return replace(message, headers={**message.headers, _SENDER_HEADER: sender})


def encode(message: Message) -> str:
    """Serializes a message for storage in the project's database, using the payload codec.

    Raises ``ValueError`` if the result is too large for the server.
    """
    document = msgspec.json.encode(message, enc_hook=to_builtin)
    content = find_payloads().encode_json(document, "message")
    check_size(content, f"{message}, when encoded for the database,")
    return content.decode()


def read_task(message: Message) -> outbox.Entry:
    """Decodes the body of a message of the kind ``task``."""
    entry: outbox.Entry = codec_for(outbox.Entry).decode(message.body)
    return entry


def write(database: str, lane: str, content: str) -> None:
    """Inserts an encoded message into the outbox table, within the current transaction."""
    outbox.insert(database, HANDLER, lane, content, None)


def has_rows(database: str, lane: str) -> bool:
    """Returns whether any message with the key ``lane`` is still waiting in the outbox table."""
    return _exists(database, "key = %s", lane)


def find_delay(database: str) -> tuple[str, str] | None:
    """Checks for messages that have been stuck in the outbox for several minutes.

    Returns a ``(warning, hint)`` pair for ``manage.py check``, or None if nothing is overdue.
    """
    try:
        if not _exists(database, "created_at < now() - %s * interval '1 minute'", _OVERDUE_MINUTES):
            return None
    except Error:  # the database may be unavailable, for example during an image build
        return None
    return (
        f"sends or signals have been in the outbox for more than {_OVERDUE_MINUTES} minutes",
        f"Start `manage.py perdure`, or subscribe service://{HANDLER} to {outbox.TABLE}.",
    )


def _exists(database: str, condition: str, value: object) -> bool:
    statement = f"select from {outbox.table_of(database)} where handler = %s and {condition}"
    with connections[database].cursor() as cursor:
        cursor.execute(f"select exists ({statement})", [HANDLER, value])
        return bool(cursor.fetchone()[0])


async def _post(message: Message, client: Client) -> None:
    headers = dict(message.headers)
    sender = headers.pop(_SENDER_HEADER, "")
    if await post(replace(message, headers=headers), client) == sender:
        raise TerminalError(
            f"it has joined {sender}, whose step sent it, so it starts nothing. {own_key.ADVICE}",
            code=409,
        )


def _needs_ingress(message: Message) -> bool:
    """Returns whether a message is a send, or has a user's key that a journal can't deliver."""
    return message.kind == "send" or has_own_key(message.headers)


def _to_command(message: Message) -> commands.Command:
    if message.kind == "cancel":
        return commands.cancel(message.target)
    result = Failure(500, message.body.decode(), {}) if message.kind == "reject" else message.body
    if message.name is None:
        return commands.complete_awakeable(message.target, result)
    return commands.signal(message.target, message.name, result)

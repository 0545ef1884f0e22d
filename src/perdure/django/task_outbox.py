"""Writes tasks to the outbox, and finds those that haven't reached their queue yet.

``DjangoOutbox`` forwards tasks concurrently. With a unique key, the order decides which task runs,
so such tasks travel as messages instead, in one lane for each task name.
"""

import msgspec
from django.db import connections

from perdure.core.hashing import idempotent_invocation_id, workflow_invocation_id
from perdure.core.ids import format_invocation_id
from perdure.django import message_outbox, outbox, results
from perdure.django.message_outbox import DjangoMessage
from perdure.django.messages import Message, lane_of
from perdure.django.outbox import DjangoOutbox, Entry
from perdure.django.payloads import find_payloads
from perdure.sdk.outbox.statements import IDEMPOTENCY_KEY, headers_with_key
from perdure.sdk.serialization.codecs import codec_for


def write(database: str, id: str, entry: Entry) -> None:
    """Inserts a task into the outbox, as part of the current transaction.

    Raises:
        ImproperlyConfigured: The database doesn't support an outbox, or the table is missing.
    """
    if entry.unique is None:
        headers = msgspec.json.encode(entry.context).decode() if entry.context else None
        content = find_payloads().encode_json(msgspec.json.encode(entry), "task")
        outbox.insert(database, outbox.HANDLER, id, content.decode(), headers)
        return
    lane, body = lane_of(id), codec_for(Entry).encode(entry)
    message = Message(
        kind="task", target=entry.path, id=id, lane=lane, path="", body=body, headers={}
    )
    # The idempotency key lets ``get_result`` find the row, and later its invocation.
    headers = headers_with_key(entry.context, id)
    outbox.insert(database, message_outbox.HANDLER, lane, message_outbox.encode(message), headers)


def find(database: str, id: str) -> Entry | None:
    """Returns the task with the given ID, or None if it isn't in the outbox table."""
    statement = (
        f"select handler, input::text from {outbox.table_of(database)} "
        "where (handler = %s and key = %s) "
        f"or (handler = %s and key = %s and {IDEMPOTENCY_KEY} = %s)"
    )
    with connections[database].cursor() as cursor:
        cursor.execute(statement, [outbox.HANDLER, id, message_outbox.HANDLER, lane_of(id), id])
        row = cursor.fetchone()
    return decode(row[0], row[1].encode()) if row else None


def sender_ids(id: str) -> dict[str, str]:
    """Returns the IDs of the invocations that might forward a task, by handler."""
    plain = workflow_invocation_id(DjangoOutbox.service_name, id)
    ordered = idempotent_invocation_id(DjangoMessage.service_name, lane_of(id), "deliver", id)
    return {
        outbox.HANDLER: format_invocation_id(plain),
        message_outbox.HANDLER: format_invocation_id(ordered),
    }


def decode(handler: str, input: bytes) -> Entry:
    """Extracts a task from the input of the handler that forwards it."""
    if handler == outbox.HANDLER:
        return results.decode(input, Entry)
    return message_outbox.read_task(results.decode(input, Message))

"""Recognizes the errors after which a request may have taken effect without a response.

These are timeouts and dropped connections. Client libraries share no base class for either, and
can't be imported here, so their errors are recognized by the names of their classes.
"""

import re

from perdure.sdk.errors import PauseForPeople, RetryLater, TerminalError, text_of
from perdure.sdk.runtime.causes import find_fault

# These also occur during a handshake, when no request has been sent yet.
_SOCKET_CLOSED = {
    "BrokenPipeError",
    "BrokenResourceError",  # anyio
    "ConnectionAbortedError",
    "ConnectionResetError",
    "EndOfStream",  # anyio
    "SSLEOFError",
    "SSLZeroReturnError",
}
_RESPONSE_LOST = {
    "BadStatusLine",  # http.client
    "ChunkedEncodingError",  # requests
    "ClientPayloadError",  # aiohttp
    "ConnectionClosed",  # websockets, pika
    "ConnectionClosedError",  # botocore
    "ConnectionDoesNotExistError",  # asyncpg
    "IncompleteRead",  # http.client, urllib3
    "IncompleteReadError",  # asyncio, botocore
    "ReadError",  # httpx
    "RemoteProtocolError",  # httpx
    "SMTPServerDisconnected",  # smtplib, aiosmtplib
    "ServerDisconnectedError",  # aiohttp
    "StreamLostError",  # pika
    "WriteError",  # httpx
}
_NOT_CONNECTED = {"ClientConnectorError", "ConnectError"}  # aiohttp, httpx
# These classes cover many failures, which only their messages tell apart.
_GENERAL = {"ClientOSError", "OperationalError", "RpcError"}  # aiohttp, database drivers, gRPC
_DROPPED_MESSAGE = re.compile(
    "closed the connection|closed unexpectedly|lost connection|connection reset|broken pipe"
    "|eof detected|unexpected eof|socket closed",
    re.IGNORECASE,
)


def is_response_lost(error: BaseException, safe: tuple[type[BaseException], ...]) -> bool:
    """Returns whether an error is or wraps a timeout or a dropped connection.

    Errors that the step has replaced with a decision of its own, such as ``RetryLater``, don't
    count. Nor does a dropped connection that ``safe`` lists specifically, rather than through a
    base class such as ``OSError``.
    """
    dropped = _SOCKET_CLOSED | _RESPONSE_LOST
    accepted = tuple(kind for kind in safe if _names_of(kind) & dropped)
    is_listed = isinstance(find_fault(error), safe)
    pending, seen = [(error, dropped)], set[int]()
    while pending:
        error, doubtful = pending.pop()
        if id(error) in seen or isinstance(error, RetryLater | TerminalError | PauseForPeople):
            continue
        seen.add(id(error))
        names, wrapped = _names_of(type(error)), _find_wrapped(error)
        # urllib3 derives its error for a refused connection from its connection timeout.
        if "NewConnectionError" not in names and any("Timeout" in name for name in names):
            return True
        if isinstance(error, accepted):
            doubtful = set()
        elif names & _NOT_CONNECTED:
            doubtful = doubtful - _SOCKET_CLOSED
        elif names & doubtful or (names & _GENERAL and _DROPPED_MESSAGE.search(text_of(error))):
            return True
        elif type(error).__name__ == "ConnectionError" and not (wrapped or is_listed):
            return True  # nothing shows whether the connection was refused or dropped
        pending += [(each, doubtful) for each in wrapped]
    return False


def _names_of(kind: type) -> set[str]:
    return {base.__name__ for base in kind.__mro__}


def _find_wrapped(error: BaseException) -> list[BaseException]:
    parts = error.exceptions if isinstance(error, BaseExceptionGroup) else error.args
    candidates = error.__cause__, error.__context__, *parts
    return [each for each in candidates if isinstance(each, BaseException)]

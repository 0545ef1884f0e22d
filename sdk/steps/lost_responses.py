"""Recognizes the errors after which a request may have taken effect without a response.

These are timeouts and dropped connections. Client libraries share no base class for either, and
can't be imported here, so their errors are recognized by class name, message or error code.
"""

import re
from traceback import walk_tb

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
    "HTTPStreamClosedError",  # Tornado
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
_REDIS_DROPPED_MESSAGE = re.compile("Connection closed by|while reading from|while writing to")
_CURL_TIMEOUT = 28  # CURLE_OPERATION_TIMEDOUT
_CURL_DROPPED = {
    8,  # CURLE_WEIRD_SERVER_REPLY
    16,  # CURLE_HTTP2
    18,  # CURLE_PARTIAL_FILE
    52,  # CURLE_GOT_NOTHING
    55,  # CURLE_SEND_ERROR
    56,  # CURLE_RECV_ERROR
    65,  # CURLE_SEND_FAIL_REWIND, when libcurl tries to resend after a drop
    92,  # CURLE_HTTP2_STREAM
    95,  # CURLE_HTTP3
}
_CAUSE_ATTRIBUTES = ("inner_exception", "real_error")  # Azure, Tornado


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
        if _is_timeout(error, names):
            return True
        if isinstance(error, accepted):
            doubtful = set()
        elif names & _NOT_CONNECTED:
            doubtful = doubtful - _SOCKET_CLOSED
        elif names & doubtful or (doubtful and _is_dropped(error, names)):
            return True
        elif type(error).__name__ == "ConnectionError" and not (wrapped or is_listed):
            return True  # nothing shows whether the connection was refused or dropped
        pending += [(each, doubtful) for each in wrapped]
    return False


def _is_timeout(error: BaseException, names: set[str]) -> bool:
    if "NewConnectionError" in names:
        return False  # urllib3 derives its error for a refused connection from a timeout
    return any("Timeout" in name for name in names) or _find_curl_code(error) == _CURL_TIMEOUT


def _is_dropped(error: BaseException, names: set[str]) -> bool:
    """Recognizes a dropped connection in a class that also reports refused ones."""
    text = text_of(error)
    if _find_curl_code(error) in _CURL_DROPPED:
        return "CONNECT" not in text  # a proxy couldn't open its tunnel, so nothing was sent
    if "StreamClosedError" in names:  # Tornado
        return getattr(error, "real_error", None) is None
    if "InterfaceError" in names:  # pg8000
        return "network error" in text
    if "ConnectionError" in names and _REDIS_DROPPED_MESSAGE.search(text):
        # The pool probes an idle connection before it sends anything. If the server has stopped,
        # the probe's error becomes the context of the refusal that follows.
        functions = (frame.f_code.co_name for frame, _ in walk_tb(error.__traceback__))
        return not any(each.startswith("can_read") for each in functions)
    return bool(names & _GENERAL and _DROPPED_MESSAGE.search(text))


def _find_curl_code(error: BaseException) -> int | None:
    """Returns libcurl's code for an error from pycurl, Tornado or curl_cffi."""
    code = None
    if type(error).__module__ == "pycurl" and error.args:
        code = error.args[0]
    elif "CurlError" in _names_of(type(error)):  # Tornado's `code` is an HTTP status
        code = getattr(error, "errno", None) or getattr(error, "code", None)
    return code if isinstance(code, int) else None


def _names_of(kind: type) -> set[str]:
    return {base.__name__ for base in kind.__mro__}


def _find_wrapped(error: BaseException) -> list[BaseException]:
    parts = error.exceptions if isinstance(error, BaseExceptionGroup) else error.args
    causes = map(vars(error).get, _CAUSE_ATTRIBUTES)
    candidates = error.__cause__, error.__context__, *causes, *parts
    return [each for each in candidates if isinstance(each, BaseException)]

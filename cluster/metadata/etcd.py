"""A metadata store backed by an external etcd cluster, using the v3 API.

Each register is a key under a common prefix. Keys are never deleted, so etcd's per-key version
serves as the register's version. Reads are linearizable, and each write is a transaction that
compares the version.

Endpoints are tried in turn. etcd doesn't deduplicate requests, so a write that may have reached a
server is never retried, and its outcome is ``Unknown``. A call rejected for an expired
authentication token is known not to have run, and is retried with a new token. The password and
certificate files are reread after each failure, so they can be rotated without a restart.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import grpc
import grpc.aio
import msgspec

from perdure.cluster.metadata.member_status import MemberStatus
from perdure.cluster.metadata.register_store import (
    CasOutcome,
    Conflict,
    Unknown,
    Versioned,
    Watchers,
    check_size,
)
from perdure.core.clock import Clock
from perdure.core.errors import InvalidConfiguration, MetadataNotEmpty, MetadataUnavailable
from perdure.core.limits import (
    METADATA_CALL_MS,
    METADATA_MESSAGE_BYTES_MAX,
    METADATA_PAUSE_MS,
    METADATA_TRY_MS,
    METADATA_WATCH_MS,
)
from perdure.core.secret import Secret
from perdure.core.structured_logging import logger
from perdure.core.task_supervisor import spawn_critical
from perdure.proto import etcd_pb2 as pb

log = logger("metadata")

_RANGE = "/etcdserverpb.KV/Range"
_TXN = "/etcdserverpb.KV/Txn"
_WATCH = "/etcdserverpb.Watch/Watch"
_LOGIN = "/etcdserverpb.Auth/Authenticate"
_STATUS = "/etcdserverpb.Maintenance/Status"
# Errors with which etcd rejects a stale token, before the call has any effect.
_STALE_TOKEN = ("invalid auth token", "revision of auth store is old")
_LAST_KEY = "cluster"  # imported last, because nodes can join as soon as it exists
_NEVER = 1 << 62  # a version that no register reaches
_NO_LOGIN_NEEDED = "authentication is not enabled"
_OPTIONS: list[tuple[str, Any]] = [
    ("grpc.max_receive_message_length", METADATA_MESSAGE_BYTES_MAX),
    ("grpc.enable_retries", 0),  # A retry could send a write twice.
    ("grpc.enable_http_proxy", 0),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    # We rotate through the endpoints, so a failed channel should be ready to redial soon.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
]

_ETCD_ERROR_PREFIX = "etcdserver:"
# Non-retryable gRPC status codes.
_FINAL_CODES = ("INVALID_ARGUMENT", "PERMISSION_DENIED", "FAILED_PRECONDITION", "UNAUTHENTICATED")
_NO_SPACE = "database space exceeded"
_REJECTION_ADVICE = (
    (
        _NO_SPACE,
        "compact and defragment its database, then run `etcdctl alarm disarm`; or raise its "
        "--quota-backend-bytes",
    ),
    ("permission denied", "allow the user {user} to read and write the keys under {prefix!r}"),
    ("user name is empty", "set etcd.user and etcd.password-file, because it requires a user"),
    ("authentication failed", "check etcd.user ({user}) and the content of etcd.password-file"),
    ("request is too large", "raise its --max-request-bytes to 1.5 MiB or more"),
)


class EtcdSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Connection settings for etcd. TLS is used only if ``authority``, a CA certificate, is set."""

    endpoints: Sequence[str]  # host:port
    prefix: str = "perdure/"
    authority: bytes | None = None  # PEM
    certificate: bytes | None = None
    key: Secret[bytes] | None = None
    user: str | None = None
    password: Secret[str] = Secret("")


class EtcdMetadata:
    """The etcd implementation of ``Registers``. It must be created inside an event loop.

    ``read_settings`` reloads the settings from their files, to pick up rotated credentials.
    """

    def __init__(
        self,
        settings: EtcdSettings,
        clock: Clock,
        read_settings: Callable[[], EtcdSettings] | None = None,
    ) -> None:
        self._settings = settings
        self._read_settings = read_settings or (lambda: settings)
        self._prefix = settings.prefix
        self._clock = clock
        self._token: str | None = None
        self._failure = "none could be reached"
        self._channels = _open_channels(settings)
        self._old_channels: list[grpc.aio.Channel] = []  # a watch may still use them
        self._endpoint = 0
        self._watchers = Watchers()
        self._watcher: asyncio.Task[None] | None = None

    async def get(self, key: str) -> Versioned | None:
        response = await self._range(pb.RangeRequest(key=self._full(key)))
        return _versioned(response.kvs[0]) if response.kvs else None

    async def scan(self, prefix: str) -> dict[str, Versioned]:
        start = self._full(prefix)
        response = await self._range(pb.RangeRequest(key=start, range_end=_end_of(start)))
        return {self._short(pair.key): _versioned(pair) for pair in response.kvs}

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        """Performs a compare-and-set, as described in ``MetadataStore.cas``.

        Raises:
            MetadataTooLarge: The key or value exceeds its limit. Nothing was written.
            MetadataUnavailable: etcd rejects writes. If its database is full, this write may still
                have taken effect.
        """
        check_size(key, value)
        name = self._full(key)
        # The default comparison is version equality, and a missing key has version 0.
        compare = pb.Compare(key=name, version=expected or 0)
        write_request = pb.RequestOp(request_put=pb.PutRequest(key=name, value=value))
        read_request = pb.RequestOp(request_range=pb.RangeRequest(key=name))
        request = pb.TxnRequest(compare=[compare], success=[write_request], failure=[read_request])
        response = await self._request(_TXN, request, pb.TxnResponse, may_repeat=False)
        if response is None:
            return Unknown()
        if response.succeeded:
            return Versioned((expected or 0) + 1, value)
        kvs = response.responses[0].response_range.kvs
        return Conflict(kvs[0].version if kvs else None)

    def watch(self, prefix: str, on_change: Callable[[str], None]) -> Callable[[], None]:
        if self._watcher is None:
            self._watcher = spawn_critical(self._watch_registers(), "metadata-watch")
        return self._watchers.add(prefix, on_change)

    # --- For operators ----------------------------------------------------------------------------

    async def import_registers(self, registers: dict[str, Versioned]) -> None:
        """Imports registers into an empty prefix, preserving their versions.

        An etcd version is a count of writes, so each register is written repeatedly until it
        reaches its version. The ``cluster`` register is written last.

        Raises:
            MetadataNotEmpty: Registers already exist, possibly from an interrupted import.
            MetadataTooLarge: A register exceeds the limit.
            MetadataUnavailable: etcd doesn't respond. The import may be incomplete.
        """
        for key, register in registers.items():
            check_size(key, register.value)
        if await self.scan(""):
            raise MetadataNotEmpty(
                f"keys already exist under {self._prefix!r}: choose another etcd.prefix, or "
                "delete them with etcdctl if nothing uses them"
            )
        for key in sorted(registers, key=lambda key: (key == _LAST_KEY, key)):
            for version in range(registers[key].version):
                outcome = await self.cas(key, version or None, registers[key].value)
                if not isinstance(outcome, Versioned):
                    raise MetadataUnavailable(
                        f"{key} was not written ({self._failure}), so the import under "
                        f"{self._prefix!r} is incomplete: delete these keys with etcdctl, then "
                        "try again"
                    )

    async def member_statuses(self) -> list[MemberStatus]:
        """Returns the status of each endpoint."""
        return list(await asyncio.gather(*map(self._endpoint_status, range(len(self._channels)))))

    async def check_writable(self) -> None:
        """Checks that etcd accepts writes, without changing any data.

        The probe is a compare-and-set with an expected version that never matches.

        Raises:
            MetadataUnavailable: etcd rejects writes or doesn't respond.
        """
        if isinstance(await self.cas(_LAST_KEY, _NEVER, b""), Unknown):
            raise MetadataUnavailable(f"etcd didn't confirm a write ({self._failure}): try again")

    async def aclose(self) -> None:
        """Stops watching and closes the connections."""
        if self._watcher is not None:
            self._watcher.cancel()
            await asyncio.wait([self._watcher])
        for channel in (*self._channels, *self._old_channels):
            await channel.close()

    # --- Helpers ----------------------------------------------------------------------------------

    def _full(self, key: str) -> bytes:
        return (self._prefix + key).encode()

    def _short(self, name: bytes) -> str:
        return name.decode()[len(self._prefix) :]

    async def _range(self, request: Any) -> Any:
        response = await self._request(_RANGE, request, pb.RangeResponse, may_repeat=True)
        if response is None:
            raise MetadataUnavailable(
                f"no etcd endpoint answered in time ({self._failure}): check that etcd is running "
                "and that etcd.endpoints is correct"
            )
        return response

    async def _request(self, method: str, request: Any, kind: Any, *, may_repeat: bool) -> Any:
        """Sends a request, failing over to the next endpoint until one responds.

        Returns the response, or None on timeout. If ``may_repeat`` is false, a failed request that
        may have reached a server isn't retried, and the result is also None.
        """
        deadline = self._clock.monotonic() + METADATA_CALL_MS / 1000
        while self._clock.monotonic() < deadline:
            try:
                return await self._call(method, request, kind)
            except (grpc.RpcError, _LoginFailed) as failure:
                self._on_failure(failure)
                if not may_repeat and not _was_not_sent(failure):
                    return None
            await self._next_endpoint()
        return None

    async def _call(self, method: str, request: Any, kind: Any) -> Any:
        """Calls the current endpoint, and retries once if the token has expired."""
        token = await self._log_in()
        try:
            return await self._call_at(self._endpoint, method, request, kind, token)
        except grpc.RpcError as failure:
            if token is None or not _is_stale(failure):
                raise
            # A concurrent call may already have obtained a fresh token.
            if self._token == token:
                self._token = None
        return await self._call_at(self._endpoint, method, request, kind, await self._log_in())

    async def _call_at(
        self, endpoint: int, method: str, request: Any, kind: Any, token: str | None
    ) -> Any:
        channel = self._channels[endpoint % len(self._channels)]
        call = channel.unary_unary(
            method,
            request_serializer=serialize,
            response_deserializer=kind.FromString,
        )
        return await call(
            request, timeout=2 * METADATA_TRY_MS / 1000, metadata=_auth_metadata(token)
        )

    async def _log_in(self) -> str | None:
        """Returns the cached authentication token, logging in first if there is none.

        Returns None if authentication isn't in use.
        """
        user = self._settings.user
        if user is None or self._token is not None:
            return self._token
        request = pb.AuthenticateRequest(name=user, password=self._settings.password.reveal())
        try:
            response = await self._call_at(
                self._endpoint, _LOGIN, request, pb.AuthenticateResponse, None
            )
        except grpc.RpcError as failure:
            if _NO_LOGIN_NEEDED in _details(failure):
                return None
            raise _LoginFailed(_details(failure)) from failure
        token: str = response.token
        self._token = token
        return token

    async def _endpoint_status(self, number: int) -> MemberStatus:
        endpoint = self._settings.endpoints[number]
        try:
            token = await self._log_in()
            response = await self._call_at(
                number, _STATUS, pb.StatusRequest(), pb.StatusResponse, token
            )
        except (grpc.RpcError, _LoginFailed) as failure:
            return MemberStatus(name=endpoint, failure=_details(failure))
        return MemberStatus(
            name=endpoint,
            is_leader=bool(response.leader) and response.leader == response.header.member_id,
            has_leader=bool(response.leader),
            term=response.raft_term,
            detail=f"etcd {response.version}, {response.db_size} bytes",
            alarm=_find_alarm(response.errors),
        )

    def _on_failure(self, failure: Exception) -> None:
        """Prepares to retry a failed call, or raises ``MetadataUnavailable`` if it can't succeed.

        The credentials are reread from their files first. If they have changed, the client
        reconnects with them, and any failure counts as retryable.
        """
        self._failure = _details(failure)
        with suppress(InvalidConfiguration):  # a file is being replaced
            current = self._read_settings()
            if current != self._settings:
                self._settings, self._token = current, None
                self._old_channels += self._channels
                self._channels = _open_channels(current)
                return
        cause = failure.__cause__ if isinstance(failure, _LoginFailed) else failure
        if isinstance(cause, grpc.aio.AioRpcError):
            user = self._settings.user
            reason = _explain_rejection(cause.code().name, self._failure, user, self._prefix)
            if reason is not None:
                raise MetadataUnavailable(reason) from failure

    async def _next_endpoint(self) -> None:
        self._endpoint += 1
        await asyncio.sleep(METADATA_PAUSE_MS / 1000)

    async def _watch_registers(self) -> None:
        """Keeps an etcd watch open on all registers until cancelled.

        Changes may be missed while reconnecting, so each new watch reports every key as changed.
        """
        start = self._prefix.encode()
        create = pb.WatchCreateRequest(key=start, range_end=_end_of(start))
        while True:
            ended_in_silence = False
            with suppress(*_WATCH_ENDED):
                token = await self._log_in()
                channel = self._channels[self._endpoint % len(self._channels)]
                call = channel.stream_stream(
                    _WATCH,
                    request_serializer=serialize,
                    response_deserializer=pb.WatchResponse.FromString,
                )(metadata=_auth_metadata(token))
                try:
                    ended_in_silence = await self._watch(
                        call, pb.WatchRequest(create_request=create)
                    )
                finally:
                    call.cancel()
            if not ended_in_silence:  # Stay on a merely idle endpoint, as the next may be down.
                await self._next_endpoint()

    async def _watch(self, call: Any, request: Any) -> bool:
        """Starts a watch, reports every key as changed, and then notifies watchers of each event.

        Returns True once the stream has been idle for ``METADATA_WATCH_MS``, or False if the server
        ends it.
        """
        async with asyncio.timeout(2 * METADATA_TRY_MS / 1000):
            # Don't use a request iterator: grpc leaks its task if the server ends the call.
            await call.write(request)
            response = await call.read()
        for key in await self.scan(""):  # Scan after the watch starts, so that no change is missed.
            self._watchers.notify(key)
        while response is not grpc.aio.EOF and not response.canceled:
            for event in response.events:
                self._watchers.notify(self._short(event.kv.key))
            # Renew an idle watch, because a dead stream may never report an error.
            try:
                async with asyncio.timeout(METADATA_WATCH_MS / 1000):
                    response = await call.read()
            except TimeoutError:
                return True
        return False


class _LoginFailed(Exception):
    """Raised when authentication fails, which means that the actual request was never sent."""


_WATCH_ENDED = (
    grpc.RpcError,
    asyncio.InvalidStateError,  # raised by a call that has not started
    _LoginFailed,
    MetadataUnavailable,
    TimeoutError,
)


def serialize(message: Any) -> bytes:
    content: bytes = message.SerializeToString()
    return content


def _open_channels(settings: EtcdSettings) -> "list[grpc.aio.Channel]":
    if settings.authority is None:
        return [grpc.aio.insecure_channel(at, options=_OPTIONS) for at in settings.endpoints]
    key = settings.key.reveal() if settings.key is not None else None
    credentials = grpc.ssl_channel_credentials(settings.authority, key, settings.certificate)
    return [grpc.aio.secure_channel(at, credentials, options=_OPTIONS) for at in settings.endpoints]


def _versioned(pair: Any) -> Versioned:
    return Versioned(pair.version, pair.value)


def _end_of(prefix: bytes) -> bytes:
    """Returns the exclusive upper bound of the range of keys that start with ``prefix``."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


def _auth_metadata(token: str | None) -> "tuple[tuple[str, str], ...] | None":
    return (("token", token),) if token is not None else None


def _details(failure: Exception) -> str:
    if isinstance(failure, grpc.aio.AioRpcError):
        return failure.details() or failure.code().name
    return str(failure)


def _is_stale(failure: grpc.RpcError) -> bool:
    return any(text in _details(failure) for text in _STALE_TOKEN)


def _was_not_sent(failure: Exception) -> bool:
    """Returns whether the failure proves that the request never reached a server."""
    if isinstance(failure, _LoginFailed):
        return True
    if not isinstance(failure, grpc.aio.AioRpcError):
        return False
    is_unavailable = failure.code() == grpc.StatusCode.UNAVAILABLE
    return is_unavailable and "failed to connect" in _details(failure)


def _explain_rejection(code: str, details: str, user: str | None, prefix: str) -> str | None:
    """Returns an error message with advice for an etcd error, or None if the error is retryable."""
    if not details.startswith(_ETCD_ERROR_PREFIX) or not (
        code in _FINAL_CODES or _NO_SPACE in details
    ):
        return None
    advice = next((text for words, text in _REJECTION_ADVICE if words in details), "see its log")
    reason = details.removeprefix(_ETCD_ERROR_PREFIX).strip()
    return (
        f"etcd rejected the request ({reason}): {advice.format(user=user or 'none', prefix=prefix)}"
    )


def _find_alarm(errors: Iterable[str]) -> str | None:
    """Returns the alarm that a server reports, for example ``NOSPACE``, or None."""
    return next((text.rpartition("alarm:")[2].strip() for text in errors if "alarm:" in text), None)

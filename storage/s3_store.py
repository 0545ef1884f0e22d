"""An object store backed by S3 or a compatible service. This is the only module that uses boto3.

Credentials come from the standard AWS sources: the environment, a profile, or a container or
instance role. Every request looks for them until they have been found.

A small request that gets no response is repeated early, on another connection. A repeated
conditional write may conflict with its own first attempt, so boto3 must never retry one unnoticed.

Some stores, such as Ceph 16, return ETags in quotes but match them only without. Others, such as
R2, require the quotes. The first conditional write that succeeds settles which form is sent.
"""

import os
import threading
from base64 import b64encode
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import md5
from typing import Any, NoReturn, TypeVar, cast
from zlib import crc32

import msgspec

from perdure.core.clock import Clock, SystemClock
from perdure.core.errors import ObjectStoreRefused, ObjectStoreUnavailable
from perdure.core.invariant import invariant
from perdure.core.keep_alive import keep_alive_options
from perdure.core.limits import (
    MIB,
    OBJECT_PART_BYTES,
    OBJECT_WHOLE_BYTES_MAX,
    SNAPSHOT_TRANSFERS_MAX,
)
from perdure.storage.object_store import (
    Condition,
    ConditionFailed,
    Contended,
    ListedObject,
    Match,
    StoredObject,
)

# Timeouts of requests to the object store.
OBJECT_CONNECT_TIMEOUT_MS = 5_000
OBJECT_READ_TIMEOUT_MS = 60_000
# How long the first attempts of a small request tolerate silence.
OBJECT_EARLY_TIMEOUTS_MS = (2_000, 8_000)
# Larger uploads may legitimately spend seconds in network buffers, and are costly to repeat.
OBJECT_SMALL_BYTES_MAX = MIB


_NO_LIBRARY = "snapshots in S3 require the boto3 package: pip install 'perdure[s3]'"
_ATTEMPTS_MAX = 4
# How often a store must reject an object's current ETag before the quotes are removed. Once isn't
# enough, because another writer may have changed the object and then changed it back.
_QUOTED_ATTEMPTS = 2
# An early timeout is used only if it exceeds the store's last response time by this factor.
_TIMEOUT_MARGIN = 1.5
_MISSING = frozenset({"NoSuchKey", "404", "NotFound"})
_BUSY = frozenset({"SlowDown", "Throttling", "RequestTimeout", "RequestTimeTooSkewed"})
_ARCHIVE_CLASSES = frozenset({"GLACIER", "DEEP_ARCHIVE"})
_UNCONFIGURED = (
    "NoCredentialsError",
    "PartialCredentialsError",
    "NoRegionError",
    "ProfileNotFound",
)
_FILE_METHODS = ("shared-credentials-file", "config-file")
_Credentials = tuple[str, str, str | None]

_FAILURES = ConditionFailed, Contended, ObjectStoreRefused, ObjectStoreUnavailable

_DIRECTORY_BUCKET = "--x-s3"
"""The suffix that identifies an S3 directory bucket by its name.

Directory buckets reject MD5 checksums, whereas many S3-compatible stores accept nothing else.
"""

T = TypeVar("T")


class _Missing(ConditionFailed):
    """Raised if S3 reports that an object doesn't exist.

    This is a ``ConditionFailed`` because a missing object can't satisfy a ``Match`` condition.
    """


class S3Options(msgspec.Struct, frozen=True, kw_only=True):
    """Connection settings for an S3 bucket. Options left as None come from the environment."""

    bucket: str
    prefix: str = ""
    endpoint_url: str | None = None
    region: str | None = None
    profile: str | None = None
    is_path_style: bool = False


class S3Store:
    """An ``ObjectStore`` that keeps its objects in an S3 bucket, under an optional key prefix."""

    def __init__(self, options: S3Options, clock: Clock | None = None) -> None:
        self._clock = clock or SystemClock()
        self._took_ms: dict[str, float] = {}  # the duration of the last request of each kind
        self._options = options
        self._prefix = f"{options.prefix}/" if options.prefix else ""
        self._lock = threading.Lock()
        self._clients: dict[tuple[int, int], Any] = {}
        # The clients share a session, because each session loads its own 13 MB of API definitions.
        self._session: Any = None
        self._credentials: _Credentials | None = None
        self._accepts_quoted_etags = False
        self._needs_bare_etags = False

    def get(self, key: str) -> StoredObject | None:
        def get(client: Any) -> StoredObject:
            response = client.get_object(Bucket=self._options.bucket, Key=self._prefix + key)
            return StoredObject(response["Body"].read(), response["ETag"])

        return self._find("get", get)

    def put(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        if isinstance(condition, Match):
            return self._replace(key, content, condition.etag)
        return self._put(key, content, {"IfNoneMatch": "*"} if condition is not None else {})

    def _replace(self, key: str, content: bytes, etag: str) -> str:
        """Writes an object if it has the given ETag, in the form that the store understands.

        The write is repeated only after a rejection, which proves that nothing was written.
        """
        quoted, bare = {"IfMatch": etag}, {"IfMatch": etag.strip('"')}
        if self._needs_bare_etags:
            return self._put(key, content, bare)
        for _ in range(_QUOTED_ATTEMPTS):
            try:
                return self._put(key, content, quoted)
            except ConditionFailed:
                if self._accepts_quoted_etags or not self._is_unchanged(key, etag):
                    raise
        try:
            new_etag = self._put(key, content, bare)
        except ObjectStoreRefused as error:
            # A store that requires the quotes meant its rejections.
            raise ConditionFailed(key) from error
        self._needs_bare_etags = True
        return new_etag

    def _is_unchanged(self, key: str, etag: str) -> bool:
        """Returns True if the object can be read and still has the given ETag."""
        try:
            stored = self.get(key)
        except _FAILURES:
            return False
        return stored is not None and stored.etag.strip('"') == etag.strip('"')

    def _put(self, key: str, content: bytes, conditions: dict[str, str]) -> str:
        target = {"Bucket": self._options.bucket, "Key": self._prefix + key}
        if len(content) > OBJECT_WHOLE_BYTES_MAX:
            # Stores differ in how they treat conditions on multipart uploads. perdure replaces only
            # small objects.
            invariant("IfMatch" not in conditions, "large objects are written once", key=key)
            return self._put_in_parts(target, content, conditions)

        sent = 0

        def put(client: Any) -> str:
            nonlocal sent
            sent += 1
            response = client.put_object(
                **target, Body=content, **_checksum(target, content), **conditions
            )
            # Only a response is proof. An object that is read back may have had another writer.
            if conditions.get("IfMatch", "").startswith('"'):
                self._accepts_quoted_etags = True
            return _etag_of(response)

        attempts = 1 if conditions else _ATTEMPTS_MAX
        if len(content) > OBJECT_SMALL_BYTES_MAX:
            return self._call(put, attempts)
        try:
            return self._call_small("put", put, attempts)
        except (ConditionFailed, Contended) as error:
            if sent == 1:
                raise
            # These errors promise that nothing was written, but an earlier attempt may have been.
            if (stored := self.get(key)) is not None and stored.content == content:
                return stored.etag
            raise self._unavailable(error) from error
        except ObjectStoreRefused as error:
            if sent <= 1:
                raise
            raise self._unavailable(error) from error  # for the same reason

    def delete(self, key: str) -> None:
        def delete(client: Any) -> None:
            client.delete_object(Bucket=self._options.bucket, Key=self._prefix + key)

        self._find("delete", delete)

    def list(self, prefix: str, after: str = "") -> Iterator[ListedObject]:
        token: dict[str, str] = {}
        objects: list[ListedObject] = []
        # Directory buckets don't support StartAfter, and accept only prefixes that end in a slash.
        if after and not _is_directory({"Bucket": self._options.bucket}):
            token = {"StartAfter": self._prefix + after}
        folder = self._prefix + prefix[: prefix.rfind("/") + 1]
        while True:
            page = self._call_small("list", partial(self._list_page, folder, token))
            objects += (
                ListedObject(
                    item["Key"][len(self._prefix) :],
                    item["Size"],
                    int(item["LastModified"].timestamp() * 1000),
                    item.get("StorageClass") in _ARCHIVE_CLASSES,
                )
                for item in page.get("Contents", [])
                if item["Key"].startswith(self._prefix + prefix)
                and item["Key"] > self._prefix + after
            )
            if not page.get("IsTruncated"):
                break
            token = {"ContinuationToken": page["NextContinuationToken"]}
        # Some stores, such as AWS directory buckets, don't list objects in key order.
        yield from sorted(objects, key=lambda item: item.key)

    def _list_page(self, prefix: str, token: dict[str, str], client: Any) -> dict[str, Any]:
        page: dict[str, Any] = client.list_objects_v2(
            Bucket=self._options.bucket, Prefix=prefix, **token
        )
        return page

    def _put_in_parts(
        self, target: dict[str, str], content: bytes, conditions: dict[str, str]
    ) -> str:
        def create(client: Any) -> str:
            upload: str = client.create_multipart_upload(
                **target, **({"ChecksumAlgorithm": "CRC32"} if _is_directory(target) else {})
            )["UploadId"]
            return upload

        upload = self._call(create)
        try:
            parts: list[dict[str, Any]] = []
            for number, start in enumerate(range(0, len(content), OBJECT_PART_BYTES), 1):
                part = content[start : start + OBJECT_PART_BYTES]
                etag = self._call(partial(_put_part, target, upload, number, part))
                checksum = _checksum(target, part) if _is_directory(target) else {}
                parts.append({"PartNumber": number, "ETag": etag, **checksum})

            def complete(client: Any) -> str:
                etag: str = client.complete_multipart_upload(
                    **target, UploadId=upload, MultipartUpload={"Parts": parts}, **conditions
                )["ETag"]
                return etag

            return self._call(complete, 1)
        except _FAILURES:
            # The store keeps uploaded parts, and charges for them, until the upload is aborted. If
            # only the last response was lost, the upload is complete, and aborting it does nothing.
            with suppress(*_FAILURES):
                self._call(partial(_abort, target, upload), 1)
            raise

    # --- Requests -------------------------------------------------------------------------------

    def _find(self, kind: str, operation: Callable[[Any], T]) -> T | None:
        try:
            return self._call_small(kind, operation)
        except _Missing:
            return None

    def _call_small(
        self, kind: str, operation: Callable[[Any], T], attempts: int = _ATTEMPTS_MAX
    ) -> T:
        """Like ``_call``, but starts with short timeouts unless the store has been slow."""

        def timed(client: Any) -> T:
            began = self._clock.monotonic()
            try:
                return operation(client)
            finally:
                self._took_ms[kind] = (self._clock.monotonic() - began) * 1000

        needed_ms = self._took_ms.get(kind, 0) * _TIMEOUT_MARGIN
        for timeout_ms in (each for each in OBJECT_EARLY_TIMEOUTS_MS if each >= needed_ms):
            try:
                return self._call(timed, 1, timeout_ms)
            except ObjectStoreUnavailable as error:
                if _is_timeout(error.__cause__):
                    continue
                if attempts == 1:
                    raise
                break  # boto3 retries other errors with backoff.
        return self._call(timed, attempts)

    def _call(
        self,
        operation: Callable[[Any], T],
        attempts: int = _ATTEMPTS_MAX,
        timeout_ms: int = OBJECT_READ_TIMEOUT_MS,
    ) -> T:
        try:
            from botocore.exceptions import BotoCoreError, ClientError
        except ImportError as error:
            raise ObjectStoreRefused(_NO_LIBRARY) from error
        try:
            return operation(self._client(attempts, timeout_ms))
        except ClientError as error:
            self._raise_rejected(error, cast(dict[str, Any], error.response))
        except BotoCoreError as error:
            if type(error).__name__ in _UNCONFIGURED:
                raise ObjectStoreRefused(f"{error}: see docs/errors/OBJ0002.md") from error
            raise self._unavailable(error) from error
        except OSError as error:
            raise self._unavailable(error) from error

    def _raise_rejected(self, error: Exception, response: dict[str, Any]) -> NoReturn:
        status, code = _status_and_code(response)
        if code in _MISSING:
            raise _Missing(str(error)) from error
        if status == 412 or code == "PreconditionFailed":
            raise ConditionFailed(str(error)) from error
        if status == 409:
            raise Contended(str(error)) from error
        if status == 501:
            raise ObjectStoreRefused(
                f"the object store for bucket {self._options.bucket} rejected a request as "
                f"unsupported: {error}. Use a store that supports conditional writes "
                "(If-None-Match, If-Match)"
            ) from error
        if _is_transient(status, code):
            raise self._unavailable(error) from error
        self._reload_credentials()
        raise ObjectStoreRefused(
            f"the bucket {self._options.bucket} can't be used: {error}. Check its name, region and "
            "the credentials"
        ) from error

    def _reload_credentials(self) -> None:
        """Discards the cached clients if the credentials file has changed.

        boto3 reads the file only once. A new session and client cost 200 ms and 13 MB, so the
        clients are kept as long as the credentials are the same.
        """
        # The file may be partly written.
        with self._lock, suppress(*_FAILURES), _translate_credential_errors():
            if self._credentials is not None and self._credentials != _credentials_in_files(
                self._make_session()
            ):
                self._clients.clear()
                self._session = None

    def _unavailable(self, error: Exception) -> ObjectStoreUnavailable:
        return ObjectStoreUnavailable(
            f"the bucket {self._options.bucket} can't be reached or responds with errors: {error}"
        )

    def _client(self, attempts: int, timeout_ms: int) -> Any:
        with self._lock:  # unlike clients, sessions are not thread-safe
            client = self._clients.get(key := (attempts, timeout_ms))
            if client is None:
                client = self._clients[key] = self._make_client(*key)
        return client

    def _make_client(self, attempts: int, timeout_ms: int) -> Any:
        try:
            from botocore.config import Config

            session = self._session or self._sign_in()
        except ImportError as error:
            raise ObjectStoreRefused(_NO_LIBRARY) from error
        options = self._options
        # Many stores support only MD5 checksums, which ``_checksum`` adds explicitly.
        config = Config(
            connect_timeout=min(timeout_ms, OBJECT_CONNECT_TIMEOUT_MS) / 1000,
            read_timeout=timeout_ms / 1000,
            retries={"mode": "standard", "total_max_attempts": attempts},
            max_pool_connections=SNAPSHOT_TRANSFERS_MAX + 2,
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
            s3={"addressing_style": "path" if options.is_path_style else "auto"},
        )
        self._credentials = _credentials_in_files(session)
        client = session.client("s3", endpoint_url=options.endpoint_url, config=config)
        # botocore's TCP keepalive option leaves the default two-hour delay before the first probe.
        client._endpoint.http_session._socket_options.extend(keep_alive_options())
        self._session = session
        return client

    def _sign_in(self) -> Any:
        """Returns a new session that has credentials.

        A client that was created without credentials would never look for them again.
        """
        session = self._make_session()
        with _translate_credential_errors():
            credentials = session.get_credentials()
        if credentials is None:
            raise ObjectStoreRefused("Unable to locate credentials: see docs/errors/OBJ0002.md")
        # botocore calls this method to sign each request, and refreshes the credentials in it.
        credentials.get_frozen_credentials = _translate_credential_errors()(
            credentials.get_frozen_credentials
        )
        return session

    def _make_session(self) -> Any:
        from boto3.session import Session  # type: ignore[import-untyped]

        return Session(
            botocore_session=_make_botocore_session(),
            profile_name=self._options.profile,
            region_name=self._options.region,
        )


def _make_botocore_session() -> Any:
    """Returns a session whose settings treat empty environment variables as unset.

    Deployment templates often define a variable that has no value. botocore would look for a
    profile, region or file with an empty name.
    """
    from botocore.session import Session

    settings = {}
    for setting, (option, variables, default, convert) in Session.SESSION_VARIABLES.items():
        names = [variables] if isinstance(variables, str) else variables or []
        usable = [name for name in names if os.environ.get(name) != ""]
        if usable != names:
            settings[setting] = (option, usable, default, convert)
    return Session(session_vars=settings)


@contextmanager
def _translate_credential_errors() -> Generator[None]:
    """Reports a failure to load or refresh credentials as an object store error.

    botocore raises ``RuntimeError`` for expired credentials, and lets parsing errors escape. An
    error response from a token service must not be mistaken for a response from the bucket.
    """
    from botocore.exceptions import BotoCoreError, ClientError

    try:
        yield
    except Exception as error:  # bulkhead: a source of credentials can raise anything
        if isinstance(error, ClientError):
            is_transient = _is_transient(*_status_and_code(cast(dict[str, Any], error.response)))
        else:
            is_unconfigured = type(error).__name__ in _UNCONFIGURED
            is_transient = isinstance(error, BotoCoreError | OSError) and not is_unconfigured
        message = f"the credentials for S3 can't be loaded: {str(error).strip().rstrip('.')}"
        if is_transient:
            raise ObjectStoreUnavailable(message) from error
        raise ObjectStoreRefused(f"{message}: see docs/errors/OBJ0002.md") from error


def _status_and_code(response: dict[str, Any]) -> tuple[int, str]:
    status = int(response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))
    return status, str(response.get("Error", {}).get("Code", ""))


def _is_transient(status: int, code: str) -> bool:
    return status >= 500 or status == 429 or code in _BUSY


def _is_timeout(error: BaseException | None) -> bool:
    from botocore.exceptions import ConnectTimeoutError, ReadTimeoutError

    return isinstance(error, ConnectTimeoutError | ReadTimeoutError)


def _credentials_in_files(session: Any) -> _Credentials | None:
    """Returns a boto3 session's credentials if they were read from an AWS file, otherwise None."""
    credentials = session.get_credentials()
    if credentials is None or credentials.method not in _FILE_METHODS:
        return None
    return credentials.access_key, credentials.secret_key, credentials.token


def _put_part(target: dict[str, str], upload: str, number: int, part: bytes, client: Any) -> str:
    etag: str = client.upload_part(
        **target, UploadId=upload, PartNumber=number, Body=part, **_checksum(target, part)
    )["ETag"]
    return etag


def _etag_of(response: dict[str, Any]) -> str:
    etag: str = response["ETag"]
    return etag


def _is_directory(target: dict[str, str]) -> bool:
    return target["Bucket"].endswith(_DIRECTORY_BUCKET)


def _checksum(target: dict[str, str], content: bytes) -> dict[str, str]:
    """Returns the boto3 keyword argument that attaches a checksum of ``content`` to an upload.

    Buckets with S3 Object Lock reject uploads that have no checksum.
    """
    if _is_directory(target):
        return {"ChecksumCRC32": b64encode(crc32(content).to_bytes(4)).decode()}
    return {"ContentMD5": b64encode(md5(content, usedforsecurity=False).digest()).decode()}


def _abort(target: dict[str, str], upload: str, client: Any) -> None:
    client.abort_multipart_upload(**target, UploadId=upload)

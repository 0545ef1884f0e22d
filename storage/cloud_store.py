"""An object store in Google Cloud Storage or Azure Blob Storage. Only this module uses obstore.

The account and the credentials come from the provider's environment variables, or else from the
workload's identity. On Google Cloud, an object's generation serves as its ETag.

A repeated conditional write may conflict with its own first attempt, so obstore must never retry
one. Errors aren't chained to obstore's, whose text may contain credentials.
"""

import os
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn, TypeVar
from urllib.parse import unquote, urlsplit

from perdure.core.errors import ObjectStoreRefused, ObjectStoreUnavailable
from perdure.core.limits import MIB
from perdure.storage.cloud_errors import Failure, parse_failure
from perdure.storage.object_store import (
    Absent,
    Condition,
    ConditionFailed,
    ListedObject,
    StoredObject,
)

CLOUD_SCHEMES = ("gs", "az")

CLOUD_CONNECT_TIMEOUT_MS = 5_000
# How long a request tolerates silence. See ``_timeout_ms`` for large uploads.
CLOUD_READ_TIMEOUT_MS = 20_000

# obstore also limits a request's total time. This is long enough never to end one that progresses.
_TOTAL_TIMEOUT = timedelta(hours=1)
# Callers retry too, so obstore only has to bridge brief failures.
_RETRIES_MAX = 3
_RETRY_PERIOD = timedelta(seconds=30)
# Objects are converted in chunks of this size, so that a long listing doesn't hold the GIL.
_LISTING_CHUNK_OBJECTS = 1_000

_VARIABLE_PREFIXES = ("AZURE_", "GCE_", "GOOGLE_", "IDENTITY_", "SERVICE_ACCOUNT")
_BUSY = (408, 429)
_NO_BUCKET = ("NoSuchBucket", "ContainerNotFound")
_ADVICE = {
    "gs": "Check the bucket's name, and the permissions of the workload's identity, of the key "
    "in GOOGLE_SERVICE_ACCOUNT_KEY, or of the key file in GOOGLE_APPLICATION_CREDENTIALS",
    "az": "Check the container's name, AZURE_STORAGE_ACCOUNT_NAME, and the permissions of the "
    "workload's identity or of AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN",
}

T = TypeVar("T")


class _Failed(Exception):
    """Raised if a request fails. The caller decides what the failure means."""

    def __init__(self, failure: Failure) -> None:
        self.failure = failure


class CloudStore:
    """An ``ObjectStore`` at ``gs://bucket/prefix`` or ``az://container/prefix``."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        prefix = unquote(parts.path).strip("/")
        self._url = url
        self._scheme = parts.scheme
        self._bucket = parts.netloc
        self._prefix = f"{prefix}/" if prefix else ""
        self._tag = "version" if parts.scheme == "gs" else "e_tag"
        self._clients: dict[tuple[int, int], Any] = {}  # by retries and timeout

    def get(self, key: str) -> StoredObject | None:
        def get(client: Any) -> StoredObject:
            response = client.get(self._prefix + key)
            tag = response.meta[self._tag]
            return StoredObject(bytes(response.bytes()), tag)

        return self._find(get)

    def put(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        mode: str | dict[str, str] = "overwrite"
        if condition is not None:
            mode = "create" if isinstance(condition, Absent) else {self._tag: condition.etag}

        def put(client: Any) -> str:
            written = client.put(self._prefix + key, content, mode=mode, use_multipart=False)
            tag: str = written[self._tag]
            return tag

        retries = _RETRIES_MAX if condition is None else 0
        try:
            return self._call(put, retries, len(content))
        except _Failed as error:
            if condition is not None and _is_unmet(condition, error.failure):
                raise ConditionFailed(f"{key}: {error.failure.reason}") from None
            self._raise(error.failure)

    def delete(self, key: str) -> None:
        self._find(lambda client: client.delete(self._prefix + key))

    def list(self, prefix: str, after: str = "") -> Iterator[ListedObject]:
        start, offset = self._prefix + prefix, self._prefix + after

        def list_folder(client: Any) -> Iterator[ListedObject]:
            # obstore lists only whole folders, and some servers ignore the offset.
            chunks = client.list(
                start.rpartition("/")[0] or None,
                offset=offset if after else None,
                chunk_size=_LISTING_CHUNK_OBJECTS,
            )
            for chunk in chunks:
                for item in chunk:
                    if item["path"].startswith(start) and item["path"] > offset:
                        modified_ms = int(item["last_modified"].timestamp() * 1000)
                        key = item["path"].removeprefix(self._prefix)
                        yield ListedObject(key, item["size"], modified_ms)

        try:
            objects = self._call(lambda client: [*list_folder(client)])
        except _Failed as error:
            self._raise(error.failure)
        # Azure accounts with a hierarchical namespace don't list objects in key order.
        yield from sorted(objects, key=lambda item: item.key)

    # --- Requests -------------------------------------------------------------------------------

    def _find(self, operation: Callable[[Any], T]) -> T | None:
        """Like ``_call``, but returns None if the object doesn't exist."""
        try:
            return self._call(operation)
        except _Failed as error:
            if _is_missing(error.failure):
                return None
            self._raise(error.failure)

    def _call(
        self, operation: Callable[[Any], T], retries: int = _RETRIES_MAX, upload_bytes: int = 0
    ) -> T:
        client = self._client(retries, _timeout_ms(upload_bytes))
        from obstore.exceptions import BaseError, InvalidPathError

        try:
            return operation(client)
        except InvalidPathError as error:
            raise ObjectStoreRefused(
                f"{self._url} can't be listed: {_parse(error).reason}. Delete that object, or "
                "choose another prefix"
            ) from None
        except (BaseError, OSError) as error:
            raise _Failed(_parse(error)) from None
        except BaseException as error:  # bulkhead: a panic in Rust, whose class can't be imported
            if type(error).__name__ != "PanicException":
                raise
            raise ObjectStoreRefused(
                f"a request to {self._url} can't be built: check the endpoint and the credentials "
                "in the environment for a missing https://, spaces or a trailing newline"
            ) from None

    def _raise(self, failure: Failure) -> NoReturn:
        is_refusal = 400 <= (failure.status or 0) < 500 and failure.status not in _BUSY
        if is_refusal or failure.is_for_token:
            # A client looks for credentials only when it is created. They may have changed since.
            self._clients = {}
        reason = failure.reason
        if failure.is_for_token:
            reason = f"the request for an access token failed: {reason}"
        if is_refusal:
            raise self._refused(reason) from None
        advice = f". {_ADVICE[self._scheme]}" if failure.is_for_token else ""
        raise ObjectStoreUnavailable(
            f"{self._url} can't be reached or responds with errors: {reason}{advice}"
        ) from None

    def _refused(self, reason: str) -> ObjectStoreRefused:
        return ObjectStoreRefused(f"{self._url} can't be used: {reason}. {_ADVICE[self._scheme]}")

    def _client(self, retries: int, timeout_ms: int) -> Any:
        client = self._clients.get(key := (retries, timeout_ms))
        if client is None:  # Threads that race here create a client each, which is harmless.
            client = self._clients[key] = self._make_client(*key)
        return client

    def _make_client(self, retries: int, timeout_ms: int) -> Any:
        try:
            from obstore.exceptions import BaseError
            from obstore.store import AzureStore, GCSStore
        except ImportError as error:
            raise ObjectStoreRefused(
                f"snapshots in {self._url} require the obstore package: pip install "
                "'perdure[cloud]'"
            ) from error
        _hide_empty_variables()
        make_store: Callable[..., Any] = (
            GCSStore if self._scheme == "gs" else partial(AzureStore, endpoint=_azure_endpoint())
        )
        try:
            return make_store(
                self._bucket,
                client_options={
                    "allow_http": True,  # only used if an endpoint's URL begins with http://
                    "connect_timeout": timedelta(milliseconds=CLOUD_CONNECT_TIMEOUT_MS),
                    "read_timeout": timedelta(milliseconds=timeout_ms),
                    "timeout": _TOTAL_TIMEOUT,
                },
                retry_config={"max_retries": retries, "retry_timeout": _RETRY_PERIOD},
            )
        except BaseError as error:
            raise self._refused(_parse(error).reason) from None


def _azure_endpoint() -> str:
    """Returns the URL of the Azure storage account.

    Unless it is given one, obstore also reads AZURE_ENDPOINT, which programs often use for another
    service, such as Azure OpenAI. obstore itself reports a missing account name.
    """
    account = os.environ.get("AZURE_STORAGE_ACCOUNT_NAME", "")
    return os.environ.get("AZURE_STORAGE_ENDPOINT") or f"https://{account}.blob.core.windows.net"


def _hide_empty_variables() -> None:
    """Makes obstore treat empty environment variables as unset.

    Deployment templates often define a variable that has no value, and obstore would use it as a
    key or an endpoint. obstore can't be given another environment, but it reads the C library's.
    ``os.environ`` stays as it is, so workers still inherit these variables.
    """
    for name, value in os.environ.copy().items():
        if not value and name.startswith(_VARIABLE_PREFIXES):
            os.unsetenv(name)


def _timeout_ms(upload_bytes: int) -> int:
    """Returns a request's timeout, which allows for an upload speed of about 50 kB/s.

    obstore counts the time that it spends sending as silence. Each timeout needs a client of its
    own, so sizes are rounded up to 1, 4, 16 MiB and so on.
    """
    factor = 1
    while factor * MIB < upload_bytes:
        factor *= 4
    return factor * CLOUD_READ_TIMEOUT_MS


def _parse(error: Exception) -> Failure:
    return parse_failure(str(error), os.environ)


def _is_missing(failure: Failure) -> bool:
    return failure.status == 404 and failure.code not in _NO_BUCKET and not failure.is_for_token


def _is_unmet(condition: Condition, failure: Failure) -> bool:
    # Azure also responds with 409 and 412 if a lease or a retention policy forbids the write.
    if failure.code == "BlobAlreadyExists" or (
        failure.status == 412 and "Lease" not in failure.code
    ):
        return True
    return not isinstance(condition, Absent) and _is_missing(failure)

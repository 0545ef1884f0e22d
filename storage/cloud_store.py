"""An object store in Google Cloud Storage or Azure Blob Storage. Only this module uses obstore.

The account and the credentials come from the provider's environment variables, or else from the
workload's identity. On Google Cloud, an object's generation serves as its ETag.

A repeated conditional write may conflict with its own first attempt, so obstore must never retry
one.
"""

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any, TypeVar
from urllib.parse import unquote, urlsplit

from perdure.core.errors import ObjectStoreRefused, ObjectStoreUnavailable
from perdure.storage.object_store import (
    Absent,
    Condition,
    ConditionFailed,
    ListedObject,
    StoredObject,
)

_RETRIES_MAX = 3
_TIMEOUTS = {"connect_timeout": "5s", "read_timeout": "20s", "timeout": "10m"}
# obstore raises the same error for a missing object and a missing bucket.
_NO_BUCKET = ("NoSuchBucket", "ContainerNotFound")

T = TypeVar("T")


class CloudStore:
    """An ``ObjectStore`` at ``gs://bucket/prefix`` or ``az://container/prefix``."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        prefix = unquote(parts.path).strip("/")
        self._url = url
        self._is_google = parts.scheme == "gs"
        self._bucket = parts.netloc
        self._prefix = f"{prefix}/" if prefix else ""
        self._tag = "version" if self._is_google else "e_tag"
        self._clients: dict[int, Any] = {}

    def get(self, key: str) -> StoredObject | None:
        def get(client: Any) -> StoredObject:
            response = client.get(self._prefix + key)
            tag = response.meta[self._tag]
            return StoredObject(bytes(response.bytes()), tag)

        return self._call(get)

    def put(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        mode: str | dict[str, str] = "overwrite"
        if condition is not None:
            mode = "create" if isinstance(condition, Absent) else {self._tag: condition.etag}

        def put(client: Any) -> str:
            written = client.put(self._prefix + key, content, mode=mode, use_multipart=False)
            tag: str = written[self._tag]
            return tag

        tag = self._call(put, _RETRIES_MAX if condition is None else 0)
        if tag is None:
            raise ConditionFailed(key)
        return tag

    def delete(self, key: str) -> None:
        self._call(lambda client: client.delete(self._prefix + key))

    def list(self, prefix: str, after: str = "") -> Iterator[ListedObject]:
        folder = (self._prefix + prefix).rpartition("/")[0] or None
        offset = self._prefix + after if after else None
        items = self._call(lambda client: client.list(folder, offset=offset).collect())
        for item in sorted(items or (), key=lambda item: item["path"]):
            key = item["path"].removeprefix(self._prefix)
            if key.startswith(prefix) and key > after:
                modified_ms = int(item["last_modified"].timestamp() * 1000)
                yield ListedObject(key, item["size"], modified_ms)

    def _call(self, operation: Callable[[Any], T], retries: int = _RETRIES_MAX) -> T | None:
        """Returns the operation's result, or None if its object doesn't exist."""
        try:
            from obstore import exceptions as errors
        except ImportError as error:
            raise ObjectStoreRefused(
                f"snapshots at {self._url} require the obstore package: pip install "
                "'perdure[cloud]'"
            ) from error
        if retries not in self._clients:
            try:
                self._clients[retries] = self._make_client(retries)
            except errors.BaseError as error:
                raise self._refused(error) from None
        try:
            return operation(self._clients[retries])
        except FileNotFoundError as error:
            if any(code in str(error) for code in _NO_BUCKET):
                raise self._refused(error) from None
            return None
        except (errors.AlreadyExistsError, errors.PreconditionError) as error:
            if retries:  # There was no condition, so this is a lease or a retention policy.
                raise self._refused(error) from None
            raise ConditionFailed(_summary(error)) from None
        except (errors.PermissionDeniedError, errors.UnauthenticatedError) as error:
            raise self._refused(error) from None
        except (errors.BaseError, OSError) as error:
            raise ObjectStoreUnavailable(
                f"{self._url} can't be reached or responds with errors: {_summary(error)}"
            ) from None

    def _refused(self, error: Exception) -> ObjectStoreRefused:
        return ObjectStoreRefused(
            f"{self._url} can't be used: {_summary(error)}. Check its name and the credentials"
        )

    def _make_client(self, retries: int) -> Any:
        from obstore.store import AzureStore, GCSStore

        retry: Any = {"max_retries": retries, "retry_timeout": timedelta(seconds=60)}
        # Plain HTTP is used only if the endpoint's URL asks for it.
        options: Any = {**_TIMEOUTS, "allow_http": True}
        store = GCSStore if self._is_google else AzureStore
        return store(self._bucket, client_options=options, retry_config=retry)


def _summary(error: Exception) -> str:
    return " ".join(str(error).partition("\n\nDebug source:")[0].split())

"""A blocking AWS Lambda client, built on botocore.

Credentials and endpoints come from the standard AWS sources: the environment, a profile, or an
instance or container role. ``AWS_ENDPOINT_URL_LAMBDA`` overrides the endpoint. botocore's retries
are disabled, because the invoker retries the whole attempt.
"""

import threading
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from perdure.core.keep_alive import keep_alive_options
from perdure.core.limits import CONNECT_TIMEOUT_MS, FUNCTION_CALLS_MAX
from perdure.node.registry.model import Function

if TYPE_CHECKING:
    from botocore.exceptions import BotoCoreError, ClientError

# Functions run for at most 30 minutes. A connection that is silent for longer is dead.
FUNCTION_READ_TIMEOUT_MS = 31 * 60 * 1000


_NO_LIBRARY = (
    "calling AWS Lambda functions requires the botocore package: pip install 'perdure[lambda]'"
)
_THROTTLED = frozenset({"TooManyRequestsException", "ThrottlingException", "EC2ThrottledException"})
_FUNCTION_ERROR_LENGTH_MAX = 1_000


class AwsOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for the Lambda client."""

    # None selects the default profile.
    profile: str | None = None
    external_id: str | None = None
    connect_timeout_ms: int = CONNECT_TIMEOUT_MS
    calls_max: int = FUNCTION_CALLS_MAX


class LambdaRejected(msgspec.Struct, frozen=True):
    """An error response from the Lambda service.

    The status is 429 if the call was throttled, or 413 if the payload was too large.
    """

    status: int
    retry_after: str | None = None


class NoResponse(msgspec.Struct, frozen=True):
    """A call that produced no response from the function."""

    message: str
    # True if the function may have run.
    is_reached: bool


Invoked = bytes | LambdaRejected | NoResponse
"""The outcome of a call: the function's response payload, or a failure."""


class AwsLambda:
    """A thread-safe client for invoking Lambda functions."""

    def __init__(self, options: AwsOptions) -> None:
        self._options = options
        self._lock = threading.Lock()
        self._clients: dict[tuple[str, str | None], Any] = {}

    def invoke(self, function: Function, payload: bytes) -> Invoked:
        """Invokes a Lambda function, and returns the response body. This call blocks.

        A failure is returned as a ``LambdaRejected`` or ``NoResponse`` value rather than raised.
        """
        try:
            from botocore.exceptions import BotoCoreError, ClientError
        except ImportError:
            return NoResponse(_NO_LIBRARY, is_reached=False)
        try:
            client = self._client(function)
            response: dict[str, Any] = client.invoke(
                FunctionName=function.arn, InvocationType="RequestResponse", Payload=payload
            )
            returned: bytes = response["Payload"].read()
        except ClientError as error:
            return _rejected(error)
        except BotoCoreError as error:
            return _no_response(error)
        if "FunctionError" in response:
            text = returned.decode("utf-8", "replace")[:_FUNCTION_ERROR_LENGTH_MAX]
            return NoResponse(f"the function failed: {text}", is_reached=True)
        return returned

    def close(self) -> None:
        """Closes idle connections; running calls are not affected."""
        with self._lock:
            for client in self._clients.values():
                client.close()

    def _client(self, function: Function) -> Any:
        key = (function.region, function.assume_role_arn)
        with self._lock:  # sessions, unlike clients, are not thread-safe
            client = self._clients.get(key)
            if client is None:
                client = self._clients[key] = self._make_client(*key)
        return client

    def _make_client(self, region: str, role: str | None) -> Any:
        from botocore.config import Config
        from botocore.session import Session

        options = self._options
        config = Config(
            connect_timeout=options.connect_timeout_ms / 1000,
            read_timeout=FUNCTION_READ_TIMEOUT_MS / 1000,
            retries={"total_max_attempts": 1},
            max_pool_connections=options.calls_max,
        )
        session: Any = Session(profile=options.profile)
        if role is not None:
            session = self._assume(session, region, role)
        client = session.create_client("lambda", region_name=region, config=config)
        # botocore's keepalive option leaves the default of two hours before the first probe.
        client._endpoint.http_session._socket_options.extend(keep_alive_options())
        return client

    def _assume(self, source: Any, region: str, role: str) -> Any:
        from botocore.credentials import AssumeRoleCredentialFetcher, DeferredRefreshableCredentials
        from botocore.session import Session

        extra: dict[str, str] = {}
        if self._options.external_id is not None:
            extra["ExternalId"] = self._options.external_id
        fetcher = AssumeRoleCredentialFetcher(
            client_creator=partial(source.create_client, region_name=region),
            source_credentials=source.get_credentials(),
            role_arn=role,
            extra_args=extra,
        )
        session: Any = Session(profile=self._options.profile)
        # botocore has no public way to give a session credentials that refresh themselves.
        session._credentials = DeferredRefreshableCredentials(
            method="assume-role", refresh_using=fetcher.fetch_credentials
        )
        return session


def _rejected(error: "ClientError") -> Invoked:
    response: Any = error.response
    code = str(response.get("Error", {}).get("Code", ""))
    metadata = response.get("ResponseMetadata", {})
    status = int(metadata.get("HTTPStatusCode", 0))
    if status == 429 or code in _THROTTLED:
        return LambdaRejected(429, metadata.get("HTTPHeaders", {}).get("retry-after"))
    if status == 413:
        return LambdaRejected(413)
    return NoResponse(str(error), is_reached=status >= 500)


def _no_response(error: "BotoCoreError") -> NoResponse:
    from botocore.exceptions import HTTPClientError, IncompleteReadError, ResponseStreamingError

    reached = (HTTPClientError, IncompleteReadError, ResponseStreamingError)
    return NoResponse(str(error), is_reached=isinstance(error, reached))

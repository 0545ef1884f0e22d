"""Operational errors, each with a stable code and a page in docs/errors/.

An error message should state what failed, where, and what to do next. Invariant violations are
reported through ``core/invariant.py`` instead. Codes that start with META or RT follow Restate's
numbering, because its clients recognize them.
"""

from typing import ClassVar


class PerdureError(Exception):
    """Base class of all operational errors.

    Attributes:
        code: The stable identifier, which is also the name of the error's page.
        title: A short summary, used as the heading of that page.
        http_status: The status code of an HTTP response that reports this error.
        retriable: Whether the same request may succeed later.
    """

    code: ClassVar[str] = "PER0000"
    title: ClassVar[str] = "unclassified error"
    http_status: ClassVar[int] = 500
    retriable: ClassVar[bool] = False

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message

    def __str__(self) -> str:
        return f"[{self.code}] {self.message}"


# --- Configuration ------------------------------------------------------------------------------


class InvalidConfiguration(PerdureError):
    code = "CONF0001"
    title = "a configuration value is not valid"
    http_status = 400


class UnreadableConfiguration(PerdureError):
    code = "CONF0002"
    title = "the configuration file can't be read"


class AddressInUse(PerdureError):
    code = "CONF0003"
    title = "the address is already in use or not available"

    @classmethod
    def at(cls, address: object, failure: Exception, setting: str) -> "AddressInUse":
        """Builds the error for a failure to listen on ``address``.

        ``setting`` names the option with which the user can choose another address.
        """
        reason = failure.strerror if isinstance(failure, OSError) else None
        advice = f"stop the process that is using it, or choose another address with {setting}"
        return cls(f"can't listen on {address} ({reason or failure}): {advice}")


class UnsupportedLmdb(PerdureError):
    code = "CONF0004"
    title = "this build of the lmdb package is not supported"


class DestinationMissing(PerdureError):
    code = "CONF0005"
    title = "the node has made backups, but no longer has a snapshot destination"


# --- Command line ---------------------------------------------------------------------------------


class NodeUnreachable(PerdureError):
    code = "CLI0001"
    title = "can't connect to the admin API"
    http_status = 503
    retriable = True


class UnexpectedAnswer(PerdureError):
    code = "CLI0002"
    title = "the server at the admin address is not a perdure admin API"
    http_status = 502


# --- Data directory -----------------------------------------------------------------------------


class DataDirectoryLocked(PerdureError):
    code = "DIR0001"
    title = "the data directory is locked by another process"


class DataDirectoryForeign(PerdureError):
    code = "DIR0002"
    title = "the data directory belongs to another cluster or node"


class DataDirectoryTooNew(PerdureError):
    code = "DIR0003"
    title = "the data requires a newer release of perdure"


class DataDirectoryDamaged(PerdureError):
    code = "DIR0004"
    title = "the data directory is damaged or incomplete"


class DataDirectoryTooOld(PerdureError):
    code = "DIR0005"
    title = "the data directory's format is no longer supported"


class DataDirectoryUnwritable(PerdureError):
    code = "DIR0006"
    title = "the data directory can't be created or written"


class DataDirectoryEmpty(PerdureError):
    code = "DIR0007"
    title = "the data directory is empty, but the snapshot destination isn't"


# --- Log ----------------------------------------------------------------------------------------


class LogDamaged(PerdureError):
    code = "LOG0001"
    title = "the write-ahead log is corrupt"


class LogFailed(PerdureError):
    code = "LOG0002"
    title = "writing or syncing the write-ahead log failed"


class DiskFull(PerdureError):
    code = "LOG0003"
    title = "the disk is full"
    http_status = 503
    retriable = True


class RecordTooLarge(PerdureError):
    code = "LOG0004"
    title = "a log record exceeds the size limit"
    http_status = 413


class Overloaded(PerdureError):
    code = "LOG0005"
    title = "too many writes are queued for the log"
    http_status = 503
    retriable = True


class OutcomeUnknown(PerdureError):
    code = "LOG0006"
    title = "the partition's leader changed, and the request's outcome is unknown"
    http_status = 503
    retriable = True


class MetadataRegressed(PerdureError):
    code = "LOG0007"
    title = "the metadata is older than this node's data"


class LogTrimmed(PerdureError):
    """The requested records were trimmed. ``lsn`` is the first record that is still available."""

    code = "LOG0008"
    title = "the log records that a replica needs are no longer available"

    def __init__(self, message: str, lsn: int = 0) -> None:
        super().__init__(message)
        self.lsn = lsn


# --- Metadata -----------------------------------------------------------------------------------


class MetadataUnavailable(PerdureError):
    code = "MD0001"
    title = "the cluster metadata is unavailable"
    http_status = 503
    retriable = True


class UnauditedLibrary(PerdureError):
    code = "MD0002"
    title = "pysyncobj is missing or is not the supported version"


class MetadataTooLarge(PerdureError):
    code = "MD0003"
    title = "the cluster metadata exceeds a size limit"
    http_status = 413


class MemberStalled(PerdureError):
    code = "MD0005"
    title = "the metadata process has stalled"


class MetadataNotEmpty(PerdureError):
    code = "MD0004"
    title = "cluster metadata already exists"
    http_status = 409


# --- Membership -----------------------------------------------------------------------------------


class MembershipRefused(PerdureError):
    code = "MEMB0001"
    title = "the change is not allowed in the cluster's current state"
    http_status = 409


class NodeReplaced(PerdureError):
    code = "MEMB0002"
    title = "this node has been replaced or removed"

    def __init__(self, message: str, *, is_planned: bool = False) -> None:
        super().__init__(message)
        # True if the node was drained first, so that it can stop gracefully.
        self.is_planned = is_planned


# --- Between the nodes of a cluster ---------------------------------------------------------------


class Unreachable(PerdureError):
    code = "FAB0001"
    title = "another node is unreachable, and the request had no effect"
    http_status = 503
    retriable = True


class ResponseLost(OutcomeUnknown):
    code = "FAB0002"
    title = "another node didn't respond, and the request's outcome is unknown"


class WrongCluster(PerdureError):
    code = "FAB0003"
    title = "the other node belongs to a different cluster"


class NotAuthenticated(PerdureError):
    code = "FAB0004"
    title = "authentication between nodes failed"
    http_status = 403


class UnknownMember(PerdureError):
    code = "FAB0005"
    title = "the other node is unknown or has an unexpected identity"
    http_status = 403


class StaleGeneration(PerdureError):
    code = "FAB0006"
    title = "this process was rejected because the node has been restarted elsewhere"
    http_status = 409


class IdentityConflict(PerdureError):
    code = "FAB0007"
    title = "duplicate node ID"
    http_status = 409


class IncompatibleNode(PerdureError):
    code = "FAB0008"
    title = "the releases or protocols of two processes are incompatible"


# --- Partition store ----------------------------------------------------------------------------


class StoreAheadOfLog(PerdureError):
    code = "STO0001"
    title = "a partition's tables are ahead of its log"


class StoreUnreadable(PerdureError):
    code = "STO0002"
    title = "a partition's tables can't be opened"

    def __init__(self, message: str, *, is_damaged: bool = False) -> None:
        super().__init__(message)
        # True if the file is corrupt, as opposed to a problem with the system or the build.
        self.is_damaged = is_damaged


class PartitionUnavailable(PerdureError):
    code = "PART0001"
    title = "the partition is unavailable"
    http_status = 503
    retriable = True


# --- Snapshots ------------------------------------------------------------------------------------


class ObjectStoreUnavailable(PerdureError):
    code = "OBJ0001"
    title = "the object store is unavailable"
    http_status = 503
    retriable = True


class ObjectStoreRefused(PerdureError):
    code = "OBJ0002"
    title = "the object store is not configured correctly"


class SnapshotDamaged(PerdureError):
    code = "SNAP0001"
    title = "a snapshot is corrupt or incomplete"


class SnapshotForeign(PerdureError):
    code = "SNAP0002"
    title = "the snapshots belong to another cluster, partition or release"
    http_status = 409


class SnapshotNotFound(PerdureError):
    code = "SNAP0003"
    title = "snapshot not found"
    http_status = 404


class SnapshotsUnavailable(PerdureError):
    code = "SNAP0004"
    title = "a snapshot can't be taken at the moment"
    http_status = 503
    retriable = True


class NewerSnapshotsExist(PerdureError):
    code = "SNAP0005"
    title = "the destination holds newer snapshots than the set to restore"
    http_status = 409


class ErasedDataPinned(PerdureError):
    code = "SNAP0006"
    title = "a pinned snapshot set still holds erased data"
    http_status = 409


class ErasedDataOutOfReach(PerdureError):
    code = "SNAP0007"
    title = "a former snapshot destination may still hold erased data"
    http_status = 409

    @staticmethod
    def describe(name: str) -> str:
        """Tells an operator how to complete an erasure that a destination holds up."""
        argument = name if " " not in name else f"'{name}'"
        return (
            f"the backup in {name} may still hold erased data, and is out of reach because it "
            "isn't the snapshots.destination. Make it the destination again, or delete that "
            f"backup and run `perdure erase --forget-destination {argument}`"
        )


# --- Registration (codes known to the clients of the admin API) -----------------------------------


class DiscoveryFailed(PerdureError):
    code = "META0003"
    title = "discovery failed: the endpoint can't be reached or returned an error"


class ReservedServiceName(PerdureError):
    code = "META0005"
    title = "the service name is reserved"
    http_status = 400


class ServiceTypeChanged(PerdureError):
    code = "META0006"
    title = "a registered service changed its type"
    http_status = 409


class SubscriptionInvalid(PerdureError):
    code = "META0009"
    title = "the subscription's source or sink is invalid"
    http_status = 400


class ProtocolRangeUnsupported(PerdureError):
    code = "META0012"
    title = "the SDK and this server have no service protocol version in common"


class BadManifest(PerdureError):
    code = "META0013"
    title = "the endpoint's discovery response is not a valid manifest"


class EndpointSpeaksHttp1(PerdureError):
    code = "META0014"
    title = "the endpoint doesn't accept HTTP/2"


class StreamModeUnsupported(PerdureError):
    code = "META0015"
    title = "the endpoint announces streaming, but its transport doesn't support it"


class IncompatibleUpdate(PerdureError):
    code = "META0016"
    title = "the updated deployment is not compatible with the registered one"
    http_status = 400


class InvalidRegistration(PerdureError):
    code = "META0101"
    title = "a service or handler has an invalid declaration"
    http_status = 400


class DeploymentNotFound(PerdureError):
    code = "META0102"
    title = "deployment not found"
    http_status = 404


class ServiceNotFound(PerdureError):
    code = "META0103"
    title = "service or handler not found"
    http_status = 404


class MetadataConflict(PerdureError):
    code = "META0104"
    title = "the metadata was modified concurrently"
    http_status = 409
    retriable = True


# --- SQL ------------------------------------------------------------------------------------------


class QueryRefused(PerdureError):
    code = "SQL0001"
    title = "the SQL statement is not valid"
    http_status = 400


class QueryTooLarge(PerdureError):
    code = "SQL0002"
    title = "the SQL statement exceeded its time or memory limit"
    http_status = 422


class QueryUnavailable(PerdureError):
    code = "SQL0003"
    title = "SQL support is not installed"
    http_status = 503


# --- Requests -------------------------------------------------------------------------------------


class BadRequest(PerdureError):
    code = "REQ0001"
    title = "the request is malformed"
    http_status = 400


class NotFound(PerdureError):
    code = "REQ0002"
    title = "not found"
    http_status = 404


class MethodNotAllowed(PerdureError):
    """The HTTP method is not supported. ``allowed`` is the value for the ``allow`` header."""

    code = "REQ0003"
    title = "method not allowed"
    http_status = 405

    def __init__(self, message: str, allowed: str = "") -> None:
        super().__init__(message)
        self.allowed = allowed


class Conflict(PerdureError):
    code = "REQ0004"
    title = "the request conflicts with the current state"
    http_status = 409


class BodyTooLarge(PerdureError):
    code = "REQ0005"
    title = "the request body is too large"
    http_status = 413


class TooManyRequests(PerdureError):
    code = "REQ0006"
    title = "too many concurrent requests"
    http_status = 429
    retriable = True


class QueueFull(PerdureError):
    """A call was rejected because too many calls are already queued behind a flow control limit.

    ``retry_after_seconds`` estimates how long it will take for the queue to have room again.
    """

    code = "REQ0016"
    title = "the queue is full"
    http_status = 429
    retriable = True

    def __init__(self, message: str, retry_after_seconds: int = 1) -> None:
        super().__init__(message)
        self.retry_after_seconds = retry_after_seconds


class HandlersMissing(PerdureError):
    code = "REQ0017"
    title = "no workers have connected yet"
    http_status = 503
    retriable = True


class ReloadFailed(PerdureError):
    code = "REQ0019"
    title = "the workers could not be reloaded"
    http_status = 409


class NoWorkers(PerdureError):
    code = "REQ0020"
    title = "the node has no workers to reload"
    http_status = 409


class RollbackFailed(PerdureError):
    code = "REQ0022"
    title = "the program could not be rolled back"
    http_status = 409


class NotReady(PerdureError):
    code = "REQ0007"
    title = "the invocation has not completed yet"
    http_status = 470
    retriable = True


class InvocationPaused(PerdureError):
    code = "REQ0018"
    title = "the invocation is paused until its code is fixed"
    http_status = 500


class NotImplementedHere(PerdureError):
    code = "REQ0008"
    title = "not implemented"
    http_status = 501


class ReadOnly(PerdureError):
    code = "REQ0021"
    title = "the node is in read-only mode"
    http_status = 503
    retriable = True


class Draining(PerdureError):
    code = "REQ0009"
    title = "the node is shutting down"
    http_status = 503
    retriable = True


class UnsupportedMediaType(PerdureError):
    code = "REQ0010"
    title = "unsupported content type"
    http_status = 415


class Unprocessable(PerdureError):
    code = "REQ0011"
    title = "the request failed validation"
    http_status = 422


class TooEarly(PerdureError):
    code = "REQ0012"
    title = "the invocation has not started yet"
    http_status = 425
    retriable = True


class Gone(PerdureError):
    code = "REQ0013"
    title = "the requested data is no longer available"
    http_status = 410


class StreamWriterReplaced(PerdureError):
    code = "REQ0015"
    title = "the stream producer has been replaced by a newer epoch"
    http_status = 403


class CrossSiteRequest(PerdureError):
    code = "REQ0014"
    title = "the server blocked a request from a browser"
    http_status = 403


# --- Access -------------------------------------------------------------------------------------


class CredentialsMissing(PerdureError):
    code = "AUTH0001"
    title = "authentication is required"
    http_status = 401


class CredentialsRefused(PerdureError):
    code = "AUTH0002"
    title = "the credentials are invalid or have expired"
    http_status = 401


class CredentialsNeedTls(CredentialsRefused):
    code = "AUTH0007"
    title = "the credentials were sent without TLS"


class RightMissing(PerdureError):
    code = "AUTH0003"
    title = "permission denied"
    http_status = 403


class NoRuleFits(PerdureError):
    code = "AUTH0004"
    title = "no access rule matches the caller"
    http_status = 403


class IssuerUnavailable(PerdureError):
    code = "AUTH0006"
    title = "the token issuer's signing key is not available"
    http_status = 503
    retriable = True


class KeyLimitReached(PerdureError):
    code = "AUTH0005"
    title = "the API key has exceeded its rate or concurrency limit"
    http_status = 429
    retriable = True


class WebhookRefused(PerdureError):
    code = "HOOK0001"
    title = "webhook signature verification failed"
    http_status = 401


class WebhookSecretUnusable(PerdureError):
    code = "HOOK0002"
    title = "the webhook secret is missing or invalid on this node"
    http_status = 503
    retriable = True


class AuditUnwritable(PerdureError):
    code = "AUD0001"
    title = "the change was rejected because the audit log can't be written"
    http_status = 503
    retriable = True


# --- Data loss ------------------------------------------------------------------------------------
# These errors occur after the cluster has lost more disks than its replication can tolerate.


class UnsafeCloseRefused(PerdureError):
    code = "LOG0009"
    title = "the log segment can't be closed unsafely"
    http_status = 409


class MetadataForked(PerdureError):
    code = "MD0006"
    title = "some nodes are still using the metadata from before a restore"
    http_status = 409


class HistoryForsaken(PerdureError):
    code = "STO0003"
    title = "a partition's tables contain records that were discarded by an unsafe close"


class CallLost(PerdureError):
    code = "PART0002"
    title = "the result of a call was lost in a disk failure"


# --- Attempts -------------------------------------------------------------------------------------
# Clients of the service protocol recognize these codes. They are never returned to a caller,
# because a failed attempt is recorded and retried.


class AttemptError(PerdureError):
    """Base class for errors that fail an attempt. ``message`` is stored with the invocation."""

    code = "RT0012"
    title = "the service violated the service protocol"


class AbortTimeout(AttemptError):
    code = "RT0001"
    title = "the attempt timed out and was aborted"


class MessageTooLarge(AttemptError):
    code = "RT0003"
    title = "the service sent a message over the size limit"


class HandlerFailed(AttemptError):
    code = "RT0007"
    title = "the handler failed with a retryable error"


class ServiceUnreachable(AttemptError):
    code = "RT0010"
    title = "the service can't be reached"


class NoDeployment(AttemptError):
    code = "RT0011"
    title = "no deployment provides the invocation's handler"


class IncompatibleEndpoint(AttemptError):
    code = "RT0013"
    title = "the deployment's protocol version is no longer supported"


class CannotResume(AttemptError):
    code = "RT0014"
    title = "the deployment no longer supports the invocation's protocol version"


class VersionRefused(AttemptError):
    code = "RT0015"
    title = "the SDK refused the protocol version agreed at registration"
    http_status = 415


class JournalMismatch(AttemptError):
    code = "RT0016"
    title = "the code doesn't match the journal"


class CommandPrecondition(AttemptError):
    code = "RT0017"
    title = "the handler may not use this operation"


class HandlerNotFound(AttemptError):
    code = "RT0018"
    title = "the called service or handler doesn't exist"


class PayloadRefused(AttemptError):
    code = "RT0019"
    title = "the service rejected the request as too large"


class DeprecatedDeployment(AttemptError):
    code = "RT0020"
    title = "the called service's protocol version is no longer supported"


class RateLimited(AttemptError):
    code = "RT0023"
    title = "the service is overloaded and asked to retry later"


class ScopeUnsupported(AttemptError):
    code = "RT0024"
    title = "a scope or limit key is invalid"


class FutureTooDeep(AttemptError):
    code = "RT0025"
    title = "the awaited combination of futures is nested too deeply"


class JournalTooLong(AttemptError):
    code = "JRN0001"
    title = "the journal has reached its maximum length"


class UntypedValue(AttemptError):
    code = "PY0001"
    title = "a value would come back as another type"


class Nondeterminism(AttemptError):
    code = "PY0002"
    title = "the handler isn't deterministic"


class SideEffect(AttemptError):
    code = "PY0003"
    title = "the handler has a side effect outside a step"


class LostChange(AttemptError):
    code = "PY0004"
    title = "a change would be lost"


class EarlyExit(AttemptError):
    code = "PY0005"
    title = "a step exited before it was done"


class ChangedCopy(AttemptError):
    code = "PY0006"
    title = "a step changed its argument"


class UnorderedSteps(AttemptError):
    code = "PY0007"
    title = "steps would run out of order"


class BlockedCleanup(AttemptError):
    code = "PY0008"
    title = "a cancelled handler fails before it can clean up"


class OldKey(AttemptError):
    code = "PY0009"
    title = "a step's idempotency key may have been forgotten"


class MissingAwait(AttemptError):
    code = "PY0010"
    title = "an await is missing"


class SelfCall(AttemptError):
    code = "CALL0001"
    title = "possible deadlock: a handler is calling its own object"
    http_status = 409


class UnreadSignal(AttemptError):
    code = "CALL0002"
    title = "a signal was delivered to an abandoned wait"
    http_status = 409


def catalogue() -> dict[str, type[PerdureError]]:
    """Returns a mapping from each error code to its class."""
    classes: dict[str, type[PerdureError]] = {}
    pending: list[type[PerdureError]] = [PerdureError]
    while pending:
        kind = pending.pop()
        if "code" in vars(kind):
            classes[kind.code] = kind
        pending.extend(kind.__subclasses__())
    return classes

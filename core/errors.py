"""Operating errors, each with a stable code and a page in docs/errors/.

A message says what failed, where, and what to do next. Broken invariants are reported by
``core/invariant.py`` instead. Codes with META and RT are known to clients of Restate's protocols.
"""

from typing import ClassVar


class PerdureError(Exception):
    """Base class of all operating errors.

    ``retriable``: the same request may succeed later. ``http_status``: the status of the response.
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
    title = "a port is in use, or its address is not on this machine"

    @classmethod
    def at(cls, address: object, failure: Exception, setting: str) -> "AddressInUse":
        """Returns the error for ``address``. ``setting``: the key that changes the address."""
        reason = failure.strerror if isinstance(failure, OSError) else None
        advice = f"stop what is there, or choose another address with {setting}"
        return cls(f"can't listen on {address} ({reason or failure}): {advice}")


# --- Command line ---------------------------------------------------------------------------------


class NodeUnreachable(PerdureError):
    code = "CLI0001"
    title = "no node answers at the admin address"
    http_status = 503
    retriable = True


class UnexpectedAnswer(PerdureError):
    code = "CLI0002"
    title = "the server at the admin address is not a perdure admin API"
    http_status = 502


# --- Data directory -----------------------------------------------------------------------------


class DataDirectoryLocked(PerdureError):
    code = "DIR0001"
    title = "another process uses the data directory"


class DataDirectoryForeign(PerdureError):
    code = "DIR0002"
    title = "the data directory belongs to another cluster or node"


class DataDirectoryTooNew(PerdureError):
    code = "DIR0003"
    title = "the data directory has a newer format than this release reads"


class DataDirectoryDamaged(PerdureError):
    code = "DIR0004"
    title = "the data directory is damaged or incomplete"


class DataDirectoryTooOld(PerdureError):
    code = "DIR0005"
    title = "the data directory has an older format that this release no longer reads"


class DataDirectoryUnwritable(PerdureError):
    code = "DIR0006"
    title = "the data directory can't be created or written"


# --- Log ----------------------------------------------------------------------------------------


class LogDamaged(PerdureError):
    code = "LOG0001"
    title = "the write-ahead log is damaged"


class LogFailed(PerdureError):
    code = "LOG0002"
    title = "writing or syncing the write-ahead log failed"


class DiskFull(PerdureError):
    code = "LOG0003"
    title = "the disk is full: new writes are rejected"
    http_status = 503
    retriable = True


class RecordTooLarge(PerdureError):
    code = "LOG0004"
    title = "a log record is larger than the limit"
    http_status = 413


class Overloaded(PerdureError):
    code = "LOG0005"
    title = "too many requests wait for the log"
    http_status = 503
    retriable = True


class OutcomeUnknown(PerdureError):
    code = "LOG0006"
    title = "the partition's leader stopped before the outcome of the request was known"
    http_status = 503
    retriable = True


class MetadataRegressed(PerdureError):
    code = "LOG0007"
    title = "the metadata is older than this node's data"


class LogTrimmed(PerdureError):
    """``lsn``: the first record that the log still has."""

    code = "LOG0008"
    title = "the log no longer has the records that a replica needs"

    def __init__(self, message: str, lsn: int = 0) -> None:
        super().__init__(message)
        self.lsn = lsn


# --- Metadata -----------------------------------------------------------------------------------


class MetadataUnavailable(PerdureError):
    code = "MD0001"
    title = "the cluster metadata can't be read or written now"
    http_status = 503
    retriable = True


class UnauditedLibrary(PerdureError):
    code = "MD0002"
    title = "the installed pysyncobj is not the tested version"


class MetadataTooLarge(PerdureError):
    code = "MD0003"
    title = "a metadata entry, or all metadata together, is larger than the limit"
    http_status = 413


class MemberStalled(PerdureError):
    code = "MD0005"
    title = "a metadata member reaches a majority, but can't commit anything"


class MetadataNotEmpty(PerdureError):
    code = "MD0004"
    title = "the import was refused: there is metadata already"
    http_status = 409


# --- Membership -----------------------------------------------------------------------------------


class MembershipRefused(PerdureError):
    code = "MEMB0001"
    title = "the state of the cluster doesn't allow this change"
    http_status = 409


class NodeReplaced(PerdureError):
    code = "MEMB0002"
    title = "a newer process runs as this node"


# --- Between the nodes of a cluster ---------------------------------------------------------------


class Unreachable(PerdureError):
    code = "FAB0001"
    title = "another node can't be reached; the request had no effect"
    http_status = 503
    retriable = True


class ResponseLost(OutcomeUnknown):
    code = "FAB0002"
    title = "another node's response was lost; the request may have been carried out"


class WrongCluster(PerdureError):
    code = "FAB0003"
    title = "the other node belongs to another cluster"


class NotAuthenticated(PerdureError):
    code = "FAB0004"
    title = "a node failed to prove that it belongs to the cluster"
    http_status = 403


class UnknownMember(PerdureError):
    code = "FAB0005"
    title = "the other node is not a member of this cluster, or not the expected one"
    http_status = 403


class StaleGeneration(PerdureError):
    code = "FAB0006"
    title = "a newer process runs as the same node; the older one is rejected"
    http_status = 409


class IdentityConflict(PerdureError):
    code = "FAB0007"
    title = "two processes or two disks use the same node id"
    http_status = 409


class IncompatibleNode(PerdureError):
    code = "FAB0008"
    title = "two nodes have no protocol version in common"


# --- Partition store ----------------------------------------------------------------------------


class StoreAheadOfLog(PerdureError):
    code = "STO0001"
    title = "the tables of a partition are ahead of its log"


class StoreUnreadable(PerdureError):
    code = "STO0002"
    title = "the tables of a partition can't be opened"


class PartitionUnavailable(PerdureError):
    code = "PART0001"
    title = "the partition is not available: it has no leader, or was halted"
    http_status = 503
    retriable = True


# --- Snapshots ------------------------------------------------------------------------------------


class ObjectStoreUnavailable(PerdureError):
    code = "OBJ0001"
    title = "the object store doesn't respond correctly"
    http_status = 503
    retriable = True


class ObjectStoreRefused(PerdureError):
    code = "OBJ0002"
    title = "the object store can't be used with this configuration"


class SnapshotDamaged(PerdureError):
    code = "SNAP0001"
    title = "a snapshot is damaged or incomplete"


class SnapshotForeign(PerdureError):
    code = "SNAP0002"
    title = "the snapshots belong to another cluster, partition or release"
    http_status = 409


class SnapshotNotFound(PerdureError):
    code = "SNAP0003"
    title = "no such snapshot"
    http_status = 404


class SnapshotsUnavailable(PerdureError):
    code = "SNAP0004"
    title = "no snapshot can be taken now"
    http_status = 503
    retriable = True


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
    title = "the subscription names a source or a handler that doesn't exist"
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
    title = "no such deployment"
    http_status = 404


class ServiceNotFound(PerdureError):
    code = "META0103"
    title = "no such service or handler"
    http_status = 404


class MetadataConflict(PerdureError):
    code = "META0104"
    title = "the metadata was changed by another request at the same time"
    http_status = 409
    retriable = True


# --- SQL ------------------------------------------------------------------------------------------


class QueryRefused(PerdureError):
    code = "SQL0001"
    title = "the SQL statement is not valid"
    http_status = 400


class QueryTooLarge(PerdureError):
    code = "SQL0002"
    title = "the SQL statement needs too much time or memory"
    http_status = 422


class QueryUnavailable(PerdureError):
    code = "SQL0003"
    title = "SQL is not installed on this node"
    http_status = 503


# --- Requests -------------------------------------------------------------------------------------


class BadRequest(PerdureError):
    code = "REQ0001"
    title = "the request is malformed"
    http_status = 400


class NotFound(PerdureError):
    code = "REQ0002"
    title = "nothing exists at this path or under this id"
    http_status = 404


class MethodNotAllowed(PerdureError):
    """``allowed``: the methods that the path supports, as the header ``allow`` lists them."""

    code = "REQ0003"
    title = "the path doesn't support this method"
    http_status = 405

    def __init__(self, message: str, allowed: str = "") -> None:
        super().__init__(message)
        self.allowed = allowed


class Conflict(PerdureError):
    code = "REQ0004"
    title = "the current state doesn't allow this request"
    http_status = 409


class BodyTooLarge(PerdureError):
    code = "REQ0005"
    title = "the request body is larger than the limit"
    http_status = 413


class TooManyRequests(PerdureError):
    code = "REQ0006"
    title = "too many concurrent requests"
    http_status = 429
    retriable = True


class QueueFull(PerdureError):
    """``retry_after_seconds``: when a further call may have a place in the queue."""

    code = "REQ0016"
    title = "too many calls wait for a limit"
    http_status = 429
    retriable = True

    def __init__(self, message: str, retry_after_seconds: int = 1) -> None:
        super().__init__(message)
        self.retry_after_seconds = retry_after_seconds


class HandlersMissing(PerdureError):
    code = "REQ0017"
    title = "the handlers of the server's program are not connected yet"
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


class NotReady(PerdureError):
    code = "REQ0007"
    title = "the invocation has not completed yet"
    http_status = 470
    retriable = True


class InvocationPaused(PerdureError):
    code = "REQ0018"
    title = "the invocation is paused until its code is corrected"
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
    title = "the node is stopping and accepts no new requests"
    http_status = 503
    retriable = True


class UnsupportedMediaType(PerdureError):
    code = "REQ0010"
    title = "the request body has the wrong content type"
    http_status = 415


class Unprocessable(PerdureError):
    code = "REQ0011"
    title = "the request can be read, but not carried out"
    http_status = 422


class TooEarly(PerdureError):
    code = "REQ0012"
    title = "the invocation has not started yet"
    http_status = 425
    retriable = True


class Gone(PerdureError):
    code = "REQ0013"
    title = "the data that the request needs is no longer kept"
    http_status = 410


class StreamWriterReplaced(PerdureError):
    code = "REQ0015"
    title = "a later epoch of the producer writes the stream"
    http_status = 403


class CrossSiteRequest(PerdureError):
    code = "REQ0014"
    title = "the admin API refuses this request from a browser"
    http_status = 403


# --- Access -------------------------------------------------------------------------------------


class CredentialsMissing(PerdureError):
    code = "AUTH0001"
    title = "the port is closed to callers without an API key"
    http_status = 401


class CredentialsRefused(PerdureError):
    code = "AUTH0002"
    title = "the API key is unknown, expired or incomplete"
    http_status = 401


class RightMissing(PerdureError):
    code = "AUTH0003"
    title = "the caller lacks the right for this request"
    http_status = 403


class NoRuleFits(PerdureError):
    code = "AUTH0004"
    title = "no rule gives this caller any right"
    http_status = 403


class IssuerUnavailable(PerdureError):
    code = "AUTH0006"
    title = "the key that has signed a token can't be fetched yet"
    http_status = 503
    retriable = True


class KeyLimitReached(PerdureError):
    code = "AUTH0005"
    title = "the API key sends more requests than it may"
    http_status = 429
    retriable = True


class WebhookRefused(PerdureError):
    code = "HOOK0001"
    title = "a webhook isn't signed as agreed"
    http_status = 401


class WebhookSecretUnusable(PerdureError):
    code = "HOOK0002"
    title = "this node can't use the secret of a webhook"
    http_status = 503
    retriable = True


class AuditUnwritable(PerdureError):
    code = "AUD0001"
    title = "the audit log can't be written, so nothing was changed"
    http_status = 503
    retriable = True


# --- Data loss ------------------------------------------------------------------------------------
# Raised after more disks were lost than a quorum can replace.


class UnsafeCloseRefused(PerdureError):
    code = "LOG0009"
    title = "the unsafe close of a log segment was refused"
    http_status = 409


class MetadataForked(PerdureError):
    code = "MD0006"
    title = "some nodes still use the metadata from before a restore"
    http_status = 409


class HistoryForsaken(PerdureError):
    code = "STO0003"
    title = "the tables of a partition contain records that an unsafe close removed"


class CallLost(PerdureError):
    code = "PART0002"
    title = "the result of a call was lost together with a partition's last records"


# --- Attempts -------------------------------------------------------------------------------------
# Codes known to clients of the service protocol. They never become the response of a call: a failed
# attempt is recorded and retried.


class AttemptError(PerdureError):
    """Base class of the reasons for a failed attempt. ``message`` is stored with the invocation."""

    code = "RT0012"
    title = "the service violated the service protocol"


class AbortTimeout(AttemptError):
    code = "RT0001"
    title = "the service sent nothing for too long, and the attempt was aborted"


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
    title = "no deployment has the handler of this invocation"


class IncompatibleEndpoint(AttemptError):
    code = "RT0013"
    title = "the deployment's protocol version is no longer supported"


class CannotResume(AttemptError):
    code = "RT0014"
    title = "the deployment no longer speaks the invocation's protocol version"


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
    title = "the journal has reached the limit on its length"


class SelfCall(AttemptError):
    code = "CALL0001"
    title = "a handler calls its own object, and the call waits for the handler's end"
    http_status = 409


def catalogue() -> dict[str, type[PerdureError]]:
    """Returns all error classes by code."""
    found: dict[str, type[PerdureError]] = {}
    pending: list[type[PerdureError]] = [PerdureError]
    while pending:
        kind = pending.pop()
        if "code" in vars(kind):
            found[kind.code] = kind
        pending.extend(kind.__subclasses__())
    return found

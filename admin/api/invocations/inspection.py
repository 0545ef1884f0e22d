"""An endpoint that shows an invocation's arguments and stack traces by replaying its journal.

A replay requires the handler's code, so the server sends the journal to a worker. The worker
replays it without running any steps, and returns a report.
"""

import msgspec
from msgspec import UNSET

from perdure.access.caller import ANONYMOUS
from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.json_types import given
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.invocations.detail import FROM
from perdure.admin.api.invocations.entry_json import payload_json
from perdure.admin.api.invocations.inspection_json import InspectingWorker, Inspection
from perdure.admin.api.invocations.inspection_workers import Choice, choose_worker, explain_silence
from perdure.admin.api.invocations.reading import InvocationReader
from perdure.core import limits
from perdure.core.errors import NotFound, Unprocessable
from perdure.core.ids import InvocationId, format_invocation_id, partition_key_of
from perdure.core.secret import redact_urls
from perdure.engine.outcomes import outcome_of
from perdure.engine.tables.invocations import (
    Completed,
    Inboxed,
    InvocationOutcome,
    Scheduled,
    Started,
)
from perdure.node.invoker.protocol.journal_replay import read_replay
from perdure.node.registry.discovery_protocol import (
    HTTP_1,
    DiscoveryResponse,
    Endpoint,
    common_headers,
)
from perdure.node.registry.versions import VERSION, is_program
from perdure.proto.inspection import InspectionReport
from perdure.proto.inspection_exchange import (
    INSPECT_PATH,
    MEDIA_TYPE,
    STILL_LOADING,
    InspectionRequest,
    NoReport,
    WorkerReply,
    can_recur,
    suggest_debugger,
)
from perdure.web.request_stream import StreamFailure

_PAGE_COUNT = 100
LIMIT = parameters.number(
    "limit",
    "The maximum number of steps and calls to return.",
    1,
    limits.INSPECTION_PAGE_MAX,
    _PAGE_COUNT,
)
WHOLE = parameters.flag(
    "whole", "Return only the first step or call, and add its untruncated arguments as JSON."
)
_NOT_STARTED = NoReport(
    "not-started",
    "This invocation hasn't started, so there is nothing to replay.",
    "Its input is entry 0 of its journal.",
)
_JOURNAL_GONE = NoReport(
    "journal-gone",
    "This invocation's journal has expired or was purged, so there is nothing to replay.",
    "To retain the journals of future invocations for longer, raise `journal_retention`.",
)
_JOURNAL_REPLACED = NoReport(
    "busy", "The invocation started a new run while its journal was being read.", "Try again."
)
_ISSUED_ANONYMOUSLY = NoReport(
    "needs-key",
    "Your credentials were granted through an anonymous request on an open admin port, so they "
    "don't allow inspection.",
    "In the server's directory, and without an admin URL or API key, run `perdure auth login` or "
    "`perdure auth roll NAME`, or add your access rule again.",
)
ROUTES = Routes("reading")


@ROUTES.add(
    "POST",
    "/perdure/invocations/{id}/inspect",
    permission=Permission.INSPECT,
    routing=msgspec.structs.replace(by_invocation, extra_wait_ms=limits.INSPECTION_WAIT_MS),
    query=(FROM, LIMIT, WHOLE),
    errors=(400, 404, 503),
)
async def inspect_invocation(context: Context, request: Request) -> Inspection:
    """Recover an invocation's arguments and stacks by replaying its journal on a worker.

    No step runs, and nothing changes. If there is no report, `unavailable` explains why.
    """
    id = parse_invocation(request.parameters["id"])
    text = format_invocation_id(id)
    row = context.gateway.store(partition_key_of(id)).invocations.get(id)
    if row is None:
        raise NotFound(f"there is no invocation {text}: it may have expired or been purged")
    if isinstance(row, Scheduled | Inboxed) or not row.progress.started_at_ms:
        return Inspection(unavailable=_NOT_STARTED)
    if not row.progress.journal_length:
        return Inspection(unavailable=_JOURNAL_GONE)
    # Old and new workers may serve the same deployment, and only a worker's response reveals
    # whether it supports inspection.
    outdated: dict[str, Inspection] = {}
    while True:
        choice = choose_worker(context, text, row.spec.target, row.progress.pin, outdated)
        if isinstance(choice, NoReport):
            return Inspection(unavailable=choice)
        if choice.id in outdated:
            return outdated[choice.id]
        inspection = await _inspect_on(context, request, id, row, choice)
        if inspection.unavailable is UNSET or inspection.unavailable.code != "unsupported":
            return inspection
        outdated[choice.id] = inspection


async def _inspect_on(
    context: Context, request: Request, id: InvocationId, row: Started | Completed, choice: Choice
) -> Inspection:
    warnings = [*filter(None, [choice.warning]), *_describe_history(context, id, row)]
    body = await _make_body(context, request, id, row, choice)
    if isinstance(body, NoReport):
        return Inspection(unavailable=body)
    reply = await _send(context, choice, format_invocation_id(id), body)
    handler = row.spec.target.handler_name()
    if reply == STILL_LOADING:
        context.importing_workers[handler] = choice.id
    else:
        context.importing_workers.pop(handler, None)
    worker = _describe_worker(choice)
    if isinstance(reply, NoReport):
        if reply.code == _ISSUED_ANONYMOUSLY.code and request.caller.name != ANONYMOUS.name:
            reply = _ISSUED_ANONYMOUSLY
        return Inspection(unavailable=reply, worker=worker)
    inspection = Inspection(worker=worker, warnings=warnings)
    if isinstance(reply, bytes):
        inspection.encoded_report = payload_json(reply, len(reply))
    else:
        inspection.report = reply
    return inspection


def _describe_history(context: Context, id: InvocationId, row: Started | Completed) -> list[str]:
    """Returns warnings about past events that could make the inspection report misleading.

    The user is warned if the invocation was killed, had an earlier run, or has moved to another
    deployment.
    """
    warnings = []
    if isinstance(row, Completed):
        result = context.gateway.store(partition_key_of(id)).results.get(id)
        if outcome_of(row, result) is InvocationOutcome.KILLED:
            warnings.append(
                "This invocation was killed. The stacks show where its journal ends, and nothing "
                "is waiting there any more."
            )
    if (run := row.spec.run) is not None and run.retained:
        warnings.append(
            "This is a rerun. An earlier run recorded the first steps, possibly with other code."
        )
    elif run is not None and run.number and not run.origin:
        warnings.append(
            f"This is run {run.number + 1} of the invocation. Earlier runs can't be inspected, "
            "because each run replaces the journal."
        )
    if (move := row.progress.code_move) is not None:
        warnings.append(
            f"This invocation has moved to new code. Deployment {move.from_deployment} recorded "
            f"its journal up to entry {move.after_index}, so those values may have been different."
        )
    return warnings


async def _make_body(
    context: Context, request: Request, id: InvocationId, row: Started | Completed, choice: Choice
) -> bytes | NoReport:
    text, store = format_invocation_id(id), context.gateway.store(partition_key_of(id))
    too_large = NoReport(
        "journal-too-large",
        f"The journal exceeds the {limits.INSPECTED_JOURNAL_BYTES_MAX // limits.MIB} MiB limit for "
        "inspection.",
        suggest_debugger(text),
    )
    failure = _find_expected_failure(context, id, row)
    try:
        version, frames = await read_replay(store, context.registry.catalogue, id)
    except Unprocessable:
        return too_large
    except NotFound:
        return _JOURNAL_GONE
    current = store.invocations.get(id)
    if current is not None and current.spec.run != row.spec.run:
        return _JOURNAL_REPLACED
    target = row.spec.target
    body = msgspec.msgpack.encode(
        InspectionRequest(
            invocation=text,
            service=target.service,
            handler=target.handler,
            protocol_version=version,
            frames=frames,
            failure=failure,
            first=request.get(FROM),
            limit=request.get(LIMIT),
            is_whole=request.get(WHOLE),
            is_authenticated=request.caller.authenticated().may(
                Permission.INSPECT, target.service, target.handler, target.key
            ),
            started_at_ms=0 if is_program(choice.deployment) else row.progress.started_at_ms,
        )
    )
    return body if len(body) <= limits.INSPECTED_JOURNAL_BYTES_MAX else too_large


def _find_expected_failure(context: Context, id: InvocationId, row: Started | Completed) -> str:
    """Returns the error message that replaying the journal is expected to reproduce.

    This is the message of the last failed attempt. It is empty if no attempt has failed, the
    invocation has since recovered, or the error can't occur during a replay.
    """
    summary = InvocationReader(context).summary(id, row)
    failure = summary.last_failure
    has_recovered = summary.status == "running" and not summary.failures_in_a_row
    if failure is UNSET or has_recovered or not can_recur(failure.error_code or ""):
        return ""
    return failure.message


async def _send(
    context: Context, choice: Choice, invocation: str, body: bytes
) -> InspectionReport | bytes | NoReport:
    """Sends a journal to the chosen worker for replay, and returns the report.

    The report is returned as bytes if a codec has encoded it.
    """
    deployment, worker, discovery = choice.deployment, choice.worker, context.discovery
    peer = worker or redact_urls(deployment.uri, shows_path=True)
    is_http1 = deployment.http_version == HTTP_1
    endpoint = Endpoint(uri=deployment.uri, use_http_11=is_http1, headers=deployment.headers)
    headers = [(b"content-type", MEDIA_TYPE), *common_headers(endpoint, discovery.cluster_name)]
    response = await discovery.request(
        endpoint,
        "POST",
        INSPECT_PATH,
        headers,
        body,
        worker_id=worker.id if worker else "",
        timeout_ms=limits.INSPECTION_WAIT_MS,
    )
    if not isinstance(response, DiscoveryResponse):
        reason = response.message if isinstance(response, StreamFailure) else response.reason
        return explain_silence(peer, f"didn't return a report ({reason})")
    if response.status in (401, 404):  # an old SDK at an address may check the signature first
        message = "The worker's release of perdure doesn't support inspection."
        return NoReport("unsupported", message, f"Upgrade it. {suggest_debugger(invocation)}")
    try:
        reply = msgspec.msgpack.decode(response.body, type=WorkerReply)
        if reply.refusal is not None or reply.is_encoded:
            return reply.refusal or reply.report
        return msgspec.json.decode(reply.report, type=InspectionReport)
    except msgspec.DecodeError:
        return explain_silence(peer, f"responded with status {response.status} and no report")


def _describe_worker(choice: Choice) -> InspectingWorker:
    deployment, worker = choice.deployment, choice.worker
    if worker is None:
        return InspectingWorker(
            deployment=deployment.id, address=redact_urls(deployment.uri, shows_path=True)
        )
    return InspectingWorker(
        deployment=deployment.id,
        version=given(deployment.metadata.get(VERSION)),
        machine=worker.machine,
        pid=worker.pid,
    )

"""Health checks for a node's components, such as sources, hooks, schedules and streams.

Every component that can fail independently has an entry in ``PARTS``. That is enough for its
problems to appear in `perdure cluster status`, `perdure doctor`, the web UI's overview, and the
metric that alerts use.
"""

import socket
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from perdure.admin.problems.node_components import NodeComponents
from perdure.admin.problems.problem_text import compose, link, linked_problem, list_spans
from perdure.admin.problems.problem_types import (
    LISTED_MAX,
    Failing,
    LinkedReason,
    Problem,
    ProblemAction,
    Severity,
    Spans,
    list_names,
)
from perdure.admin.problems.scrub_progress import find_stuck_scrubs
from perdure.core.durations import format_duration
from perdure.core.limits import LONG_JOURNAL_ENTRIES
from perdure.core.secret import redact_urls
from perdure.node.registry.calls import HANDLER_PREFIX
from perdure.node.registry.versions import PROGRAM, code_version, find_serving, host_of
from perdure.node.runtime.base import RuntimeStatistics
from perdure.node.sources.edits import address_of, kind_of, name_of
from perdure.node.streams.subscription_names import id_of
from perdure.node.webhooks.inbound import AWAKEABLE, split_handler
from perdure.node.workers.connections import WorkerInfo
from perdure.node.workers.crash_loops import summarize_failure

# The status reports a handler once one of its invocations has queued for a slot for this long.
# Ordinary bursts drain sooner.
SLOW_QUEUE_MS = 60_000


_WORKER_LABELS = {
    "workers": "frozen",
    "crash loops": "crash_loop",
    "abandoned steps": "abandoned_steps",
    "blocked slots": "blocked_slots",
    "worker clocks": "wrong_clock",
}


class Component(NamedTuple):
    """A component's health check, with the message and advice to show when it fails."""

    # Returns the items that are currently failing.
    find: Callable[[NodeComponents, RuntimeStatistics], Failing]
    # The problem's description, with a placeholder for the names of the failing items.
    what: str
    # What the operator should do next.
    advice: str
    severity: Severity = Severity.WARNING
    # The kind of link for the items, if the web UI has a page for them.
    kind: str = ""
    # The verb of each item's button, if any.
    verb: str = ""
    # Replaces ``advice`` in the web UI, where links and buttons take the place of commands.
    page_advice: Spans = ()


def find_failing(node: NodeComponents) -> dict[str, Failing]:
    """Runs all health checks, and returns the failures by component."""
    # Collect the statistics only once, because that reads a row for each part of every source.
    running = node.runtime.statistics()
    by_part = {name: part.find(node, running) for name, part in PARTS.items()}
    return {name: failing for name, failing in by_part.items() if failing}


def part_problems(by_part: Mapping[str, Failing]) -> Iterator[Problem]:
    """Converts the result of ``find_failing`` to problems for the cluster status.

    Failures with the same component and reason are merged. For example, three hooks that fail with
    the same error are reported as one problem.
    """
    for name, failing in by_part.items():
        part, by_reason = PARTS[name], defaultdict[str | LinkedReason, list[str]](list)
        for subject, reason in failing.items():
            by_reason[reason].append(subject)
        for reason, names in by_reason.items():
            yield _describe(part, sorted(names), reason)


def count_worker_problems(by_part: Mapping[str, Failing]) -> dict[str, int]:
    """Returns the number of workers with each kind of problem, keyed by metric label."""
    return {label: len(by_part.get(part, ())) for part, label in _WORKER_LABELS.items()}


def _describe(part: Component, names: list[str], reason: str | LinkedReason) -> Problem:
    ids = {name: _subscription_of(name) if part.kind == "subscription" else name for name in names}
    listed = list_spans(link(part.kind, ids[name], name) if part.kind else name for name in names)
    text, actions = LinkedReason(compose("{}", reason)) if isinstance(reason, str) else reason
    if part.verb:
        actions += tuple(ProblemAction(part.verb, part.kind, ids[n]) for n in names[:LISTED_MAX])
    what = compose(part.what + ": {}", listed, text)
    return linked_problem(part.severity, what, compose(part.advice), part.page_advice, actions)


def _sources(node: NodeComponents, running: RuntimeStatistics) -> Failing:
    parts = running.sources.parts
    failing = {
        _name(each.source, each.subscription): each.waits_for for each in parts if each.is_failing
    }
    ruleset = node.rule_store.ruleset
    for id, row in ruleset.subscriptions.items():
        address = address_of(row.source)
        if address not in ruleset.connections:
            reason = f"there is no {kind_of(address)} {name_of(address)!r}"
            failing[_name(row.source, id)] = reason
    return failing


def _paused_sources(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    return {
        _name(row.source, id): "new records aren't delivered"
        for id, row in node.rule_store.ruleset.subscriptions.items()
        if row.is_paused and not row.is_removed
    }


def _outbox_rows(_: NodeComponents, running: RuntimeStatistics) -> Failing:
    return {
        _name(part.source, part.subscription): part.handler_problems
        for part in running.sources.parts
        if part.handler_problems
    }


def _outbox_policies(_: NodeComponents, running: RuntimeStatistics) -> Failing:
    return {
        _name(part.source, part.subscription): part.policy_warning
        for part in running.sources.parts
        if part.policy_warning
    }


def _parked(_: NodeComponents, running: RuntimeStatistics) -> Failing:
    counts, retries = Counter[str](), defaultdict[str, list[ProblemAction]](list)
    for part in running.sources.parts:
        if part.parked_count:
            name = _name(part.source, part.subscription)
            counts[name] += part.parked_count
            retries[name].append(
                ProblemAction("retry", "subscription", part.subscription, part.part)
            )
    return {
        name: LinkedReason(compose(f"{count} so far"), tuple(retries[name][:LISTED_MAX]))
        for name, count in counts.items()
    }


def _name(source: str, subscription: str) -> str:
    return f"{source} ({subscription})"


def _subscription_of(name: str) -> str:
    """Returns the ID that ``_name`` has appended, whatever the source is called."""
    return name.rpartition("(")[2].removesuffix(")")


def _hooks(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    failing, hooks = node.webhooks.delivery.failing(), node.rule_store.ruleset.hooks
    for name, reason in failing.items():
        url = hooks[name].to  # the URL's path often contains a secret
        failing[name] = reason.replace(url, redact_urls(url))
    for name, hook in hooks.items():
        if hook.to.startswith(HANDLER_PREFIX) and not hook.disabled:
            _check_handler(node, failing, name, hook.target.service, hook.target.handler)
    return failing


def _webhooks(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    failing = node.webhooks.receiver.failing()
    for name, webhook in node.rule_store.ruleset.webhooks.items():
        if not webhook.to.startswith(AWAKEABLE) and not webhook.disabled:
            _check_handler(node, failing, name, *split_handler(webhook.to))
    return failing


def _webhook_keys(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    return node.webhooks.receiver.missing_keys()


def _check_handler(
    node: NodeComponents, failing: dict[str, str], name: str, service: str, handler: str
) -> None:
    if node.registry.catalogue.latest(service, handler) is None:
        failing[name] = f"the handler {service}/{handler} isn't registered"


def _schedules(_: NodeComponents, running: RuntimeStatistics) -> Failing:
    return running.schedules.failing


def _stream_workers(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    streams = node.ingress.statistics().streams
    failing = streams.backlog.failing if streams is not None else {}
    return {id_of(key): problem for key, problem in failing.items()}


def _workers(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    # An idle worker that freezes is disconnected, so only its supervisor still knows about it.
    own = group.workers if (group := node.worker_group()) is not None else []
    frozen = [(socket.gethostname(), each.child.pid) for each in own if each.is_unresponsive]
    frozen += [(each.machine, each.pid) for each in node.unresponsive_processes()]
    return {f"{machine} (pid {pid})": "it isn't answering pings" for machine, pid in frozen}


def _crash_loops(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    return node.crash_loops()


def _reloads(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    if (group := node.worker_group()) is None or not group.reload_failure:
        return {}
    return {socket.gethostname(): summarize_failure(group.reload_failure)}


def _withdrawn_versions(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    registry, presence = node.registry.registry, node.registry.presence
    if not (withdrawn := [each for each in registry.deployments.values() if each.is_withdrawn]):
        return {}
    places = (
        ({each.on_disk for each in node.standby_offers()}, "a restart would load it from disk"),
        (
            {each.deployment for each in node.processes() if not each.is_reserve},
            "its workers haven't finished their steps. If those hang, kill the workers",
        ),
        ({e.id for e in withdrawn if host_of(e) in presence.connected}, "it has workers"),
        (
            {*find_serving(registry, presence).values()},
            "it receives calls, as no other version can",
        ),
    )
    # The last reason that applies is the most serious one.
    return {
        f"{code_version(each)} of {each.metadata[PROGRAM]}": reason
        for ids, reason in places
        for each in withdrawn
        if each.id in ids
    }


def _abandoned_steps(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    return {
        _worker_name(worker): f"{list_names(steps)} didn't stop after a cancellation or timeout"
        for worker, status in node.workers.statuses()
        if (steps := status.abandoned_steps)
    }


def _blocked_slots(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    return {
        _worker_name(worker): f"all slots of {list_names(status.blocked_limits)} are held by steps "
        f"that are waiting for other invocations ({list_names(status.blocking_steps)})"
        for worker, status in node.workers.statuses()
        if status.blocked_limits
    }


def _worker_clocks(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    # Whole seconds let the reports of several nodes be merged.
    return {
        _worker_name(worker): f"it is about {format_duration(round(abs(ahead_ms), -3))} "
        f"{'ahead of' if ahead_ms > 0 else 'behind'} the server's"
        for worker, ahead_ms in node.workers.wrong_clocks()
    }


def _long_journals(_: NodeComponents, running: RuntimeStatistics) -> Failing:
    length = f"{LONG_JOURNAL_ENTRIES:,} entries or more"
    return {
        handler: LinkedReason(compose("{} has {}", link("invocation", id), length))
        for partition in running.partitions
        for handler, id in partition.leader.invoker.long_journals.items()
    }


def _slow_queues(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    return {
        handler: f"some have waited for more than {format_duration(SLOW_QUEUE_MS)}"
        for local in node.runtime.partitions
        for source in (local.leader.invoker, local.leader.timers)
        for handler, waited_ms in source.longest_waits()
        if waited_ms >= SLOW_QUEUE_MS
    }


def _worker_name(worker: WorkerInfo) -> str:
    return f"{worker.machine} (pid {worker.pid})"


def _issuers(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    issuers = node.authenticators.issuers
    statuses = issuers.status() if issuers is not None else []
    return {each.name: each.failure for each in statuses if each.failure is not None}


def _access_file(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    problem = node.authenticators.store.file_problem
    return {str(node.config.auth.access_file): problem} if problem else {}


def _audit_log(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    audit = node.audit
    return {str(audit.folder): audit.problem} if audit is not None and audit.problem else {}


def _audit_head(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    audit = node.audit
    if audit is None or not audit.publish_problem:
        return {}
    return {str(audit.folder): audit.publish_problem}


def _traces(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    problem = node.tracing.problem if node.tracing is not None else ""
    return {redact_urls(node.config.tracing_endpoint or ""): problem} if problem else {}


def _compaction(node: NodeComponents, running: RuntimeStatistics) -> Failing:
    failing = running.disk.compactor.failing
    return {f"{each} on {node.config.node_name}": reason for each, reason in failing.items()}


def _scrubs(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    stuck = find_stuck_scrubs(node)
    return {f"the {place} of {node.config.node_name}": reason for place, reason in stuck.items()}


def _read_only(node: NodeComponents, running: RuntimeStatistics) -> Failing:
    reason = "partitions reject calls and run nothing"
    return {node.config.node_name: reason} if node.config.read_only else {}


def _split(node: NodeComponents, _: RuntimeStatistics) -> Failing:
    is_paused = node.runtime.is_read_only and not node.config.read_only
    return {node.config.node_name: "the partitions are being split"} if is_paused else {}


PARTS = {
    "split": Component(
        _split,
        "calls are paused on {}",
        "wait with `perdure cluster wait`, or run `perdure cluster split --cancel`",
        Severity.CRITICAL,
    ),
    "read-only": Component(
        _read_only,
        "read-only mode is enabled on {}",
        "once you have inspected the data or taken the final snapshot, restart the node without "
        "the `read-only` setting",
    ),
    "sources": Component(
        _sources,
        "{} can't be read",
        "reading resumes automatically once the cause is fixed. `perdure subscriptions describe "
        "ID` shows the progress",
        kind="subscription",
        page_advice=compose("reading resumes automatically once the cause is fixed"),
    ),
    "paused sources": Component(
        _paused_sources,
        "the subscription to {} is paused",
        "run `perdure subscriptions resume ID`, or remove the subscription",
        kind="subscription",
        verb="resume",
        page_advice=compose("resume or remove the subscription"),
    ),
    "outbox rows": Component(
        _outbox_rows,
        "rows are waiting in {}",
        "register the handlers, or correct or delete the rows. Delivery resumes automatically",
        kind="subscription",
    ),
    "outbox policies": Component(
        _outbox_policies,
        "rows may be stuck in {}",
        "make sure that the table's policies let the role select, update and delete every row. "
        "This clears once rows are delivered and deleted",
        kind="subscription",
    ),
    "parked": Component(
        _parked,
        "records of {} can't be turned into invocations and have been parked",
        "run `perdure subscriptions parked ID` to see why, then use --retry or --drop",
        kind="subscription",
        page_advice=compose(
            "run `perdure subscriptions parked ID` to see why, then retry them or use --drop"
        ),
    ),
    "hooks": Component(
        _hooks,
        "the hook {} can't reach its receiver",
        "fix the receiver or the hook; deliveries are retried automatically. See `perdure hooks "
        "describe NAME`",
        kind="hook",
        page_advice=compose("fix the receiver or the hook; deliveries are retried automatically"),
    ),
    "webhooks": Component(
        _webhooks,
        "the webhook {} rejected its last request",
        "compare its settings (`perdure webhooks describe NAME`) with the sender's, then resend "
        "the event. This clears when a request is accepted, or after a day",
        kind="webhook",
        page_advice=compose(
            "compare its settings with the sender's, then resend the event. This clears when a "
            "request is accepted, or after a day"
        ),
    ),
    "webhook keys": Component(
        _webhook_keys,
        "the webhook {} received events without a key, so they all went to the same object",
        "compare its key (`perdure webhooks describe NAME`) with the sender's events. This clears "
        "when you change the webhook, or a day after the last such event",
        kind="webhook",
        page_advice=compose(
            "compare its key with the sender's events. This clears when you change the webhook, "
            "or a day after the last such event"
        ),
    ),
    "schedules": Component(
        _schedules,
        "the schedule {} is failing",
        "`perdure schedules describe NAME` shows its runs and how to find out why they failed",
        kind="schedule",
        page_advice=compose("open the schedule to see its runs and why they failed"),
    ),
    "stream workers": Component(
        _stream_workers,
        "the consumer of the stream subscription {} can't be called",
        "fix the consumer. Calls are retried automatically; to retry now, run `perdure streams "
        "subscriptions retry NAME`",
        kind="stream_subscription",
        verb="retry",
        page_advice=compose("fix the consumer. Calls are retried automatically"),
    ),
    "workers": Component(
        _workers,
        "worker {} is frozen",
        "look for blocking code in an async handler or step, for example with `py-spy dump --pid "
        "PID`. If the worker doesn't recover, kill it: its invocations continue on another worker",
        kind="worker",
    ),
    "crash loops": Component(
        _crash_loops,
        "worker {} keeps crashing",
        "check its output for a traceback, and the system log for out-of-memory kills. This clears "
        "two minutes after the last crash",
    ),
    "reloads": Component(
        _reloads,
        "the last reload on {} failed",
        "fix or restore the program's files, and run `perdure reload`. If they were updated in "
        "place, a worker that exits is restarted from the files that failed",
    ),
    "withdrawn versions": Component(
        _withdrawn_versions,
        "version {} was rolled back, but is still deployed",
        "deploy the old code or a fix in its place, or stop its workers. If it is fit to serve "
        "again, reinstate it with `perdure reload` or `perdure rollback VERSION`",
    ),
    "abandoned steps": Component(
        _abandoned_steps,
        "worker {} is still running abandoned steps",
        "make the step check `current_step().is_cancelled`, or give it process=True. A supervised "
        "worker is replaced once its other steps have finished. Restart any other worker",
        kind="worker",
    ),
    "blocked slots": Component(
        _blocked_slots,
        "worker {} may be deadlocked",
        "make those calls from the handler, which holds no slot while it waits. To break a "
        "deadlock now, cancel the invocations of those steps",
        kind="worker",
    ),
    "worker clocks": Component(
        _worker_clocks,
        "the clock of worker {} is wrong",
        "synchronize the clocks of the worker's and the server's machines, for example with NTP. "
        "Until then, the sleeps and timeouts of its handlers end too early or too late",
        kind="worker",
    ),
    "long journals": Component(
        _long_journals,
        "an invocation of {} has a very long journal",
        "every attempt replays the whole journal. Call continue_as_new() in the handler instead "
        "of looping forever, or split a large batch into several invocations",
        kind="service",
    ),
    "slow queues": Component(
        _slow_queues,
        "invocations of {} are queuing for a slot",
        "`perdure invocations list --status ready` shows what they are waiting for. Add workers, "
        "raise their concurrency or invoker.concurrent-invocations-max, or fix the invocations "
        "that are stuck or failing ahead of them",
        Severity.NOTE,  # A backlog that has stopped moving gets a warning from ``stalls.py``.
        kind="service",
        page_advice=compose(
            "see what {} are waiting for. Add workers, raise their concurrency or "
            "invoker.concurrent-invocations-max, or fix the invocations that are stuck or "
            "failing ahead of them",
            link("status", "ready", "the ready invocations"),
        ),
    ),
    "issuers": Component(
        _issuers,
        "the keys of the issuer {} can't be fetched, so its users may be unable to authenticate",
        "check the issuer, and see `perdure auth status`",
    ),
    "access file": Component(
        _access_file,
        "the access file {} can't be used",
        "fix the file: it is reloaded within ten seconds",
    ),
    "traces": Component(
        _traces,
        "traces can't be exported to {}",
        "start the collector, or correct tracing-endpoint. Spans are dropped in the meantime",
    ),
    "compaction": Component(
        _compaction,
        "partition {} can't be compacted",
        "purge completed invocations, free some space, or check the disk. The node retries "
        "automatically; see `perdure disk status`",
    ),
    "scrubs": Component(
        _scrubs,
        "erased data is still in {}",
        "run `perdure erase --status`, which lists any pinned sets and former destinations. "
        "Otherwise check the free space, the snapshots and worker.durability-mode, and that all "
        "nodes are up. The node retries automatically",
    ),
    "audit head": Component(
        _audit_head,
        "the end of the audit log in {} can't be recorded in the metadata",
        "fix the cause, for example by raising the limit on open files. No lines are lost, and the "
        "node retries every minute",
    ),
    "audit log": Component(
        _audit_log,
        "the audit log in {} can't be written, so the admin API rejects all changes",
        "free some space, or check the directory and the disk. The node retries within a minute",
    ),
}

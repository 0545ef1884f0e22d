"""Decides which of perdure's protocol extensions an attempt may use.

An extension needs an SDK that knows it, and an apply version that can store what it reports.
"""

from functools import lru_cache

import msgspec

from perdure.engine.commands import apply_version as versions


class Capabilities(msgspec.Struct, frozen=True, kw_only=True):
    """The extensions that the server offers to one attempt. The default is the plain protocol."""

    # The service is a worker, which reports its running steps and can have them recalled.
    step_reports: bool = False
    # The server stores how often each step has failed, even for a service that isn't a worker.
    attempt_counts: bool = False
    # The SDK enforces the stored retry times of steps, so an early attempt is harmless. Wakeups,
    # at-most-once steps and reports of unread signals are offered along with this.
    retry_times: bool = False
    # The attempt may publish to streams over its own connection.
    publications: bool = False
    # The Start message describes the run, which may continue as new.
    runs: bool = False
    # The Start message carries the invocation's labels and deadline.
    labels: bool = False
    # The Start message describes the last suspension.
    suspensions: bool = False
    # The server can record a wait without a suspension.
    waits: bool = False
    # Calls may name a host.
    hosts: bool = False
    # The attempt may put its shared pools on hold.
    pool_holds: bool = False
    # In a pool, the SDK requests a permit before it retries a step.
    retry_permits: bool = False
    # The SDK reports when the attempt opens a saga.
    sagas: bool = False
    # The server can record that a replay had different arguments.
    changed_arguments: bool = False


@lru_cache
def capabilities_of(
    is_perdure_sdk: bool, apply_version: int, is_worker: bool = False, can_publish: bool = False
) -> Capabilities:
    """Returns the extensions to offer a service.

    ``can_publish`` means that the node serves streams, and the attempt's request stays open.
    """
    version = apply_version if is_perdure_sdk else 0
    return Capabilities(
        step_reports=is_worker,
        attempt_counts=version >= versions.STEP_OWNERS,
        retry_times=version >= versions.STEP_RETRY_TIMES,
        publications=can_publish and version >= versions.STREAM_WRITERS,
        runs=version >= versions.RUNS,
        labels=is_perdure_sdk,
        suspensions=is_perdure_sdk,
        waits=version >= versions.RECORDED_WAITS,
        hosts=version >= versions.HOST_QUEUES,
        pool_holds=apply_version >= versions.POOL_HOLDS,
        retry_permits=version >= versions.RATE_LIMITED_RETRIES,
        sagas=is_perdure_sdk,
        changed_arguments=version >= versions.CHANGED_ARGUMENTS,
    )

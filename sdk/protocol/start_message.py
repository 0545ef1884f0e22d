"""Decodes the Start message, with which the server opens an attempt."""

from typing import Any

import msgspec

from perdure.proto.runs import Run, decode_run
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.capabilities import Capabilities, read_capabilities
from perdure.sdk.protocol.field_numbers import (
    PAIR_KEY,
    PAIR_VALUE,
    START_ABSENT_STATE_KEYS,
    START_ATTEMPTS_REPORT,
    START_AWAITED_AT_SUSPENSION,
    START_CHANGED_STATE_KEYS,
    START_DEADLINE_MS,
    START_DEBUG_ID,
    START_DECLARED_INPUT,
    START_DERIVED_AT_MS,
    START_ENTRIES_AT_SUSPENSION,
    START_HOLDABLE_POOLS,
    START_ID,
    START_INSTALLATION,
    START_IS_STICKY,
    START_IS_UNIQUE,
    START_KEY,
    START_KNOWN_ENTRIES,
    START_LABELS,
    START_LAST_ACCEPTED_COMMAND,
    START_MARKED_STEPS,
    START_NEEDS_RETRY_PERMIT,
    START_NEW_CODE_DELAY_MS,
    START_PARTIAL_STATE,
    START_RANDOM_SEED,
    START_RETRY_COUNT_SINCE_LAST_STORED_ENTRY,
    START_RUN,
    START_SCOPE,
    START_STATE_MAP,
    START_STEP_REPORT,
)


class Start(msgspec.Struct, frozen=True, gc=False):
    """The server's first message in an attempt, with the invocation's ID, state and settings."""

    id: bytes
    name: str  # inv_...
    known_entries: int
    state: dict[str, bytes | None]  # None: the key is known to have no value
    is_state_complete: bool
    key: str
    # The number of retries since the last recorded entry.
    retries: int
    seed: int
    capabilities: Capabilities
    scope: str = ""
    declared_input: str | None = None  # the input declaration when the call was accepted
    step_report: bytes | None = None  # the latest report; None if the server doesn't accept them
    run: Run | None = None  # None in the first run
    labels: str = ""
    deadline_ms: int = 0
    holdable_pools: bytes = b""
    marked_steps: bytes = b""  # the steps whose reserved starts belong to this attempt
    needs_retry_permit: bool = False  # this attempt hasn't counted against a rate limit
    is_unique: bool = False
    is_sticky: bool = False  # the invocation is already bound to this worker's host
    new_code_delay_ms: int = 0  # 0 if the invocation may not wait for a deploy
    last_accepted: int = 0  # the last command whose changed arguments an operator has accepted
    attempts_report: bytes | None = None  # None if the server doesn't store step attempts
    changed_keys: tuple[str, ...] = ()  # state that a rerun replays, and others have changed since
    entries_at_suspension: int = 0  # the journal's length at the last suspension, if known
    awaited_at_suspension: bytes = b""  # an encoded ``Awaited``, if known
    installation: bytes = b""  # identifies the cluster, even after a restore
    derived_at_ms: int = 0  # 0 unless a restore would repeat this run with the same seed

    def step_key(self, completion: int, digest: bytes) -> str:
        """Returns a step's idempotency key. ``digest`` is the one in its command, if any."""
        # Some providers limit keys to 64 characters, so the digest must not make them longer.
        name, seed = self._find_step_origin()
        return f"{name}-{seed ^ int.from_bytes(digest):x}-{completion}"

    def once_id(self, completion: int) -> str:
        """Returns the ID of the row that stores a ``once`` step's result."""
        name, seed = self._find_step_origin()
        return f"{name}/{seed:x}/{completion}"

    def _find_step_origin(self) -> tuple[str, int]:
        origin = self.run and self.run.step_origin
        return (origin.invocation, origin.seed) if origin else (self.name, self.seed)


def read_start(payload: bytes) -> Start:
    fields = wire.fields(payload)
    found: dict[int, Any] = dict(fields)

    def repeated(number: int) -> list[bytes]:
        return [content for field, content in fields if field == number] if number in found else []

    state: dict[str, bytes | None] = {}
    for content in repeated(START_STATE_MAP):
        entry = dict(wire.fields(content))
        state[entry.get(PAIR_KEY, b"").decode()] = entry.get(PAIR_VALUE, b"")
    for content in repeated(START_ABSENT_STATE_KEYS):
        state[content.decode()] = None
    run = decode_run(found[START_RUN]) if found.get(START_RUN) else None
    return Start(
        id=found.get(START_ID, b""),
        name=found.get(START_DEBUG_ID, b"").decode(),
        known_entries=found.get(START_KNOWN_ENTRIES, 0),
        state=state,
        is_state_complete=not found.get(START_PARTIAL_STATE, 0),
        key=found.get(START_KEY, b"").decode(),
        retries=found.get(START_RETRY_COUNT_SINCE_LAST_STORED_ENTRY, 0),
        seed=found.get(START_RANDOM_SEED, 0) if run is None else run.seed,
        capabilities=read_capabilities(found),
        scope=found.get(START_SCOPE, b"").decode(),
        declared_input=found[START_DECLARED_INPUT].decode()
        if START_DECLARED_INPUT in found
        else None,
        step_report=found.get(START_STEP_REPORT),
        run=run,
        labels=found.get(START_LABELS, b"").decode(),
        deadline_ms=found.get(START_DEADLINE_MS, 0),
        holdable_pools=found.get(START_HOLDABLE_POOLS, b""),
        marked_steps=found.get(START_MARKED_STEPS, b""),
        needs_retry_permit=START_NEEDS_RETRY_PERMIT in found,
        is_unique=START_IS_UNIQUE in found,
        is_sticky=START_IS_STICKY in found,
        new_code_delay_ms=found.get(START_NEW_CODE_DELAY_MS, 0),
        last_accepted=found.get(START_LAST_ACCEPTED_COMMAND, 0),
        attempts_report=found.get(START_ATTEMPTS_REPORT),
        changed_keys=tuple(map(bytes.decode, repeated(START_CHANGED_STATE_KEYS))),
        entries_at_suspension=found.get(START_ENTRIES_AT_SUSPENSION, 0),
        awaited_at_suspension=found.get(START_AWAITED_AT_SUSPENSION, b""),
        installation=found.get(START_INSTALLATION, b""),
        derived_at_ms=found.get(START_DERIVED_AT_MS, 0),
    )

"""Chooses the next invocation to start in a pool, using hierarchical round-robin scheduling.

Pools form a tree whose leaves are queues of invocations (see ``engine/tables/pools.py``). A node's
children are its *branches*. Each node has numbered FIFOs, or *lines*, for the different priorities.
A branch waits in its parent's FIFOs while it has work that its limits allow to start. Such a FIFO
entry is called a *turn*.

To choose an invocation, the scheduler descends from the root. At each level, it picks the first
branch and moves it to the back of its FIFO. Blocked branches aren't in the FIFOs, so each operation
takes a few lookups regardless of how many invocations are waiting.

Rule changes and rate limits can make the FIFOs stale. The scheduler therefore checks each turn
before using it, and ``PoolTree.refresh`` adds the missing ones.
"""

from msgspec.structs import replace

from perdure.core.ids import InvocationId
from perdure.core.invariant import invariant
from perdure.core.limits import LATE_START_MS, POOLS_PER_RECORD_MAX
from perdure.engine.commands.apply_version import FAIR_RETRIES, FLOW_CONTROL
from perdure.engine.pools.rates import after_start, is_forgotten, latest_arrival_us, next_start_ms
from perdure.engine.pools.rules import rule_of
from perdure.engine.tables.invocations import PRIORITY_DEFAULT, PRIORITY_LOWEST
from perdure.engine.tables.keys import sequence_suffix
from perdure.engine.tables.objects import Lock, WaitingQueue
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import (
    EMPTY,
    RUNNING,
    STARTED,
    FifoRange,
    Pool,
    branch_line,
    is_new_line,
    is_new_next,
    is_permit_queue,
    is_pool,
    is_queue,
    lock_of_queue,
    parent_of,
    permit_key,
    pool_of_queue,
    priority_of_line,
    root_of,
    time_key,
    turn_key,
)
from perdure.engine.tables.ruleset import Rule

FREE = InvocationId(b"")
"""The placeholder owner of a lock that is being handed over within the current record."""

_URGENT_STARTS = 15
"""How many top-priority invocations start in a row before a lower priority is served once.

This keeps the lower priorities from starving.
"""
_STARTS_CYCLE = (_URGENT_STARTS + 1) * 420
"""The value at which a root pool's start counter wraps around.

420 is divisible by every number from 1 to 7, so the lower priorities are served equally often
however many of them are waiting.
"""
_FORGET_MS = 10_000
"""Expired rate limiter state is deleted at multiples of this interval."""
_NO_RULE = Rule()


class PoolTree:
    """The scheduler for a partition's pools. Each instance lasts for one log record."""

    __slots__ = ("_now_ms", "_rated", "_store", "freed_locks", "open", "starts")

    def __init__(self, store: PartitionStore, now_ms: int) -> None:
        self._store = store
        self._now_ms = now_ms
        self._rated: dict[bytes, None] = {}  # Pools whose wake-up time must be recomputed.
        # Root pools to check for startable invocations at the end of the record.
        self.open: dict[bytes, None] = {}
        # Object locks to hand over at the end of the record.
        self.freed_locks: list[bytes] = []
        # The number of queued invocations that this record has started.
        self.starts = 0

    # --- Slots ------------------------------------------------------------------------------------

    def take_slot(self, pools: tuple[bytes, ...], queue: bytes, is_new: bool) -> bool:
        """Tries to acquire a slot in each of the pools, and returns whether it succeeded.

        Fails without acquiring any slots if:

        - a pool is at its limit or on hold,
        - other invocations are queued ahead, or
        - the invocation is a new exclusive call to a locked object.
        """
        if not self._has_slot(pools, queue, is_new, may_overtake=False):
            return False
        for pool in pools:
            self._occupy(pool, self._store.pools.get(pool) or EMPTY, is_new)
        return True

    def keep_slot(self, pools: tuple[bytes, ...]) -> None:
        """Takes slots for an invocation that is already running, even if this exceeds a limit."""
        for pool in pools:
            self._occupy(pool, self._store.pools.get(pool) or EMPTY, is_new=False)
            self.refresh(pool)

    def give_back(self, pools: tuple[bytes, ...]) -> None:
        """Releases the slots of an invocation that has stopped running."""
        for pool in reversed(pools):
            row = self._store.pools.get(pool) or EMPTY
            self._put(pool, replace(row, usage=row.usage - 1))
            if row.waiting:
                self.refresh(pool)
        self.open[pools[0]] = None

    def find_full_queue(
        self, pools: tuple[bytes, ...], queue: bytes
    ) -> tuple[bytes, str, int] | None:
        """Finds a pool whose queue is too full to admit a new invocation.

        Returns ``(pool, pattern, delay_ms)``. ``pattern`` identifies the pool's rule. ``delay_ms``
        is the remaining wait imposed by a rate limit or hold. Returns None if every queue has room,
        or if the invocation could start right away.
        """
        for pool in pools:
            matched = rule_of(self._store.ruleset, pool)
            if matched is None or matched[1].queue is None:
                continue
            row = self._store.pools.get(pool) or EMPTY
            if row.waiting >= matched[1].queue and not self._has_slot(
                pools, queue, is_new=True, may_overtake=True
            ):
                due_ms = max(next_start_ms(row.arrival_us, matched[1]), row.held_until_ms)
                return pool, matched[0], max(due_ms - self._now_ms, 0)
        return None

    def _has_slot(
        self, pools: tuple[bytes, ...], queue: bytes, is_new: bool, may_overtake: bool
    ) -> bool:
        """Returns whether an invocation can run now.

        In a rate-limited pool, a new invocation normally has to queue if others are already
        waiting. ``may_overtake`` skips this check, but the rate limit still applies.
        """
        store = self._store
        is_waited_for = False
        for pool in pools:
            row = store.pools.get(pool) or EMPTY
            if row.held_until_ms:
                return False
            matched = rule_of(store.ruleset, pool)
            if matched is not None:
                if not _has_capacity(row, matched[1]):
                    return False
                if is_new and matched[1].rate is not None:
                    is_due = next_start_ms(row.arrival_us, matched[1]) <= self._now_ms
                    if not is_due or (row.waiting and not may_overtake):
                        return False
            is_waited_for = is_waited_for or row.waiting > 0
        if is_waited_for and store.pools.get(queue) is not None:
            return False  # Other invocations are queued ahead.
        return not is_new or _is_free(store, lock_of_queue(queue))

    def _occupy(self, pool: bytes, row: Pool, is_new: bool, slots: int = 1) -> None:
        """Takes slots in a pool. If ``is_new`` is true, also charges one start to the rate limit.

        ``slots`` is 0 for a step retry, because the invocation already has a slot.
        """
        arrival_us = row.arrival_us
        starts = row.starts
        matched = rule_of(self._store.ruleset, pool) if is_new else None
        if matched is not None and matched[1].rate is not None:
            arrival_us = after_start(arrival_us, matched[1], self._now_ms)
            self._rated[pool] = None
        if len(row.lines) > 1 and parent_of(pool) is None:
            starts = (starts + 1) % _STARTS_CYCLE
        usage = row.usage + slots
        self._store.pools.put(pool, replace(row, usage=usage, arrival_us=arrival_us, starts=starts))

    # --- Queues -----------------------------------------------------------------------------------

    def enqueue(self, queue: bytes, line: int, value: bytes) -> int:
        """Appends an invocation to a queue and returns the position to pass to ``dequeue``.

        ``line`` selects one of the queue's FIFOs (see ``line_of``).
        """
        row, position = self._append(queue, self._store.pools.get(queue) or EMPTY, line, value)
        self._store.pools.put(queue, replace(row, waiting=row.waiting + 1))
        self._count_waiting(queue, 1)
        self.refresh(queue)
        self.open[root_of(queue)] = None
        return position

    def dequeue(self, queue: bytes, line: int, position: int) -> None:
        """Removes a waiting invocation from a queue without starting it."""
        self._take_out(queue, line, position)
        self.refresh(queue)

    def withdraw_permit_request(self, root: bytes, invocation: InvocationId) -> None:
        """Withdraws an invocation's request to retry a step.

        Does nothing if no such request is queued under the pool ``root``.
        """
        key = permit_key(root, invocation)
        if (request := self._store.pool_members.get(key)) is not None:
            self._store.pool_members.delete(key)
            self.dequeue(request.queue, request.line, request.position)

    def take_next(self, root: bytes) -> tuple[bytes, InvocationId] | None:
        """Dequeues the next invocation to run under the pool ``root``.

        Returns ``(queue, invocation)``, or None if nothing can start. The invocation acquires its
        slots, unless it is only retrying a step. If it needs an object's lock, the lock is
        guaranteed to be free.
        """
        store = self._store
        while (candidate := self._walk(root)) is not None:
            path, line = candidate
            queue = path[-1]
            is_new = is_new_line(line.number)
            if is_new and not _is_free(store, lock_of_queue(queue)):
                self._park(queue)
                continue
            value = self._first(queue, line)
            self._take_out(queue, line.number, line.head)
            if store.apply_version >= FAIR_RETRIES:
                self._alternate(queue, line.number)
            slots = 0 if is_permit_queue(queue) else 1
            for pool in path:
                if is_pool(pool):
                    self._occupy(pool, store.pools.get(pool) or EMPTY, is_new, slots)
            for branch in reversed(path[1:]):
                self._rotate_branch(branch, priority_of_line(line.number))
            return queue, InvocationId(value)
        return None

    def unpark(self, queue: bytes) -> None:
        """Resumes scheduling a queue that was waiting for an object's lock."""
        row = self._store.pools.get(queue)
        if row is not None and row.is_parked:
            self._store.pools.put(queue, replace(row, is_parked=False))
            self.refresh(queue)

    def refresh(self, key: bytes) -> None:
        """Updates the scheduler after a change to the pool or queue ``key``.

        Lists ``key`` in the parent's FIFOs for which it has work ready, so that the scheduler can
        find it, and removes it from the others. Propagates any change up the tree.
        """
        while (parent := parent_of(key)) is not None:
            row = self._store.pools.get(key) or EMPTY
            startable = self._startable(key, row)
            held = _held(row)
            if startable == held:
                return
            for number in held:
                if number not in startable:
                    self._dequeue_branch(parent, key, number)
            for number in startable:
                if number not in held:
                    self._enqueue_branch(parent, key, number)
            key = parent

    # --- Rates ------------------------------------------------------------------------------------

    def take_late_start(self, pools: tuple[bytes, ...], admitted_at_ms: int) -> bool:
        """Charges an invocation that is starting late to the pools' rate limits, if they allow it.

        Late starts go first, and later admissions make up for them. Otherwise, they would compete
        with admissions that may never reach a worker either. They are limited among themselves.
        """
        store, now_ms = self._store, self._now_ms
        limited = []
        for pool in pools:
            row, matched = store.pools.get(pool) or EMPTY, rule_of(store.ruleset, pool)
            if row.held_until_ms:
                return False
            if matched is not None and matched[1].rate is not None:
                if next_start_ms(row.late_arrival_us, matched[1]) > now_ms + LATE_START_MS:
                    return False
                limited.append((pool, matched[1]))
        for pool, rule in limited:
            row = store.pools.get(pool) or EMPTY
            arrival_us, late_us = row.arrival_us, after_start(row.late_arrival_us, rule, now_ms)
            if is_forgotten(admitted_at_ms, rule, now_ms):  # Otherwise, it would be charged twice.
                arrival_us = after_start(arrival_us, rule, now_ms)
            row = replace(row, arrival_us=max(arrival_us, late_us), late_arrival_us=late_us)
            store.pools.put(pool, row)
            self._rated[pool] = None
            self.refresh(pool)
        return True

    def hold(self, pool: bytes, duration_ms: int) -> None:
        """Puts a pool on hold, so that nothing starts there for ``duration_ms``.

        An existing hold is never shortened.
        """
        row = self._store.pools.get(pool) or EMPTY
        until_ms = max(row.held_until_ms, self._now_ms + duration_ms)
        self._store.pools.put(pool, replace(row, held_until_ms=until_ms))
        self._rated[pool] = None
        self.refresh(pool)

    def forget(self, pool: bytes) -> None:
        """Resets a pool's rate limiter and lifts any hold, provided that the pool is idle."""
        row = self._store.pools.get(pool)
        if row is None or row.usage or row.waiting:
            return
        if row.look_at_ms:
            self._store.pool_times.delete(time_key(row.look_at_ms, pool))
        self._put(pool, replace(row, look_at_ms=0, held_until_ms=0))

    def wake_rate_limited(self, at_ms: int) -> bool:
        """Wakes a batch of rate-limited or held pools, and returns True if more may be due.

        Treats the time as at least ``at_ms``, the timer's due time, in case the clock has moved
        backwards. A pool that wakes too early for its rate limit gets a new timer.
        """
        store = self._store
        until_ms = max(self._now_ms, at_ms)
        rows = store.pool_times.scan(b"", POOLS_PER_RECORD_MAX)
        due = [key for key, _ in rows if int.from_bytes(key[:8]) <= until_ms]
        for key in due:
            pool = key[8:]
            store.pool_times.delete(key)
            row = store.pools.get(pool)
            if row is not None:
                held_until_ms = row.held_until_ms if row.held_until_ms > until_ms else 0
                store.pools.put(pool, replace(row, look_at_ms=0, held_until_ms=held_until_ms))
                self._rated[pool] = None
                self.refresh(pool)
                self.open[root_of(pool)] = None
        return len(due) == POOLS_PER_RECORD_MAX

    def on_rule_changed(self, pool: bytes) -> None:
        """Adjusts a pool's rate limiter to a changed rule, and rechecks what the pool can start."""
        row = self._store.pools.get(pool)
        matched = rule_of(self._store.ruleset, pool)
        if row is not None and row.arrival_us:
            rule = matched[1] if matched is not None else _NO_RULE
            arrival_us = latest_arrival_us(row.arrival_us, rule, self._now_ms)
            late_us = min(row.late_arrival_us, arrival_us)
            row = replace(row, arrival_us=arrival_us, late_arrival_us=late_us)
            self._store.pools.put(pool, row)
            self._rated[pool] = None
        self.refresh(pool)
        self.open[root_of(pool)] = None

    def plan_wakeups(self) -> list[int]:
        """Schedules, moves or cancels the wake-ups of pools that this log record has affected.

        A pool needs a wake-up if it is rate-limited or on hold. Returns the new wake-up times, so
        that the caller can set timers.
        """
        store = self._store
        times = []
        for pool in self._rated:
            row = store.pools.get(pool)
            if row is None:
                continue
            matched = rule_of(store.ruleset, pool)
            rule = matched[1] if matched is not None else _NO_RULE
            if row.arrival_us <= self._now_ms * 1000 or rule.rate is None:
                row = replace(row, arrival_us=0, late_arrival_us=0)
            at_ms = row.held_until_ms
            if row.arrival_us and not at_ms:
                at_ms = next_start_ms(row.arrival_us, rule)
                if at_ms <= self._now_ms or all(_is_resuming(line.number) for line in row.lines):
                    # Nothing is blocked by the rate limit, so wake up only to delete its state.
                    at_ms = (row.arrival_us // 1000 // _FORGET_MS + 1) * _FORGET_MS
            if at_ms != row.look_at_ms:
                if row.look_at_ms:
                    store.pool_times.delete(time_key(row.look_at_ms, pool))
                if at_ms:
                    store.pool_times.put(time_key(at_ms, pool), 0)
                    times.append(at_ms)
            self._put(pool, replace(row, look_at_ms=at_ms))
        return times

    # --- The walk ---------------------------------------------------------------------------------

    def _walk(self, root: bytes) -> tuple[list[bytes], FifoRange] | None:
        """Finds the next queue to serve by descending the pool tree.

        Returns the keys from the root to that queue, and the FIFO that holds its next invocation.
        Returns None if nothing can start.

        Along the way, unschedules any work that a rule change or rate limit has blocked.
        """
        store = self._store
        while (row := store.pools.get(root)) is not None:
            numbers = self._startable(root, row)
            if not numbers:
                return None
            priority = self._choose_priority(root, row, numbers)
            path = [root]
            is_valid = True
            while is_valid and not is_queue(path[-1]):
                line = _next_line(row, priority, numbers)
                key = self._first(path[-1], line)
                path.append(key)
                row = store.pools.get(key) or EMPTY
                numbers = self._startable(key, row)
                is_valid = line.number in numbers
                if line.number >= STARTED:
                    numbers = (line.number,)
            if is_valid:
                # The line for resuming invocations comes first, because it has the lower number.
                lines = [each for each in row.lines if priority_of_line(each.number) == priority]
                is_new = is_new_next(row, priority) and priority in numbers
                return path, lines[-1 if is_new else 0]
            self.refresh(path[-1])  # A rule change or rate limit has made this turn stale.
        return None

    def _startable(self, key: bytes, row: Pool) -> tuple[int, ...]:
        """Returns the kinds of work that a pool or queue could start now, as FIFO numbers.

        The numbers refer to its parent's FIFOs, and also encode the priority. Requests a wake-up if
        a rate limit is blocking the pool.
        """
        if not row.lines or row.held_until_ms:
            return ()
        if is_queue(key):
            if is_permit_queue(key):
                return tuple([RUNNING + priority_of_line(line.number) for line in row.lines])
            # A parked queue may contain the lock's holder, which must be able to resume.
            lines = [
                line.number
                for line in row.lines
                if not row.is_parked or not is_new_line(line.number)
            ]
            if self._store.apply_version == FLOW_CONTROL:  # This version has only one line.
                return (PRIORITY_DEFAULT,) if lines else ()
            return tuple(sorted(map(branch_line, lines)))
        numbers = tuple([line.number for line in row.lines])
        matched = rule_of(self._store.ruleset, key) if is_pool(key) else None
        if matched is None:
            return numbers
        if not _has_capacity(row, matched[1]):
            numbers = tuple([number for number in numbers if number >= RUNNING])
            if not numbers:
                return ()
        if matched[1].rate is not None and self._now_ms < next_start_ms(row.arrival_us, matched[1]):
            self._rated[key] = None
            return tuple([number for number in numbers if _is_resuming(number)])
        return numbers

    def _choose_priority(self, root: bytes, row: Pool, numbers: tuple[int, ...]) -> int:
        """Picks the priority to serve next. ``numbers`` lists the FIFOs that have work ready.

        The highest priority normally wins, but a lower one is picked periodically to prevent
        starvation.
        """
        if len(numbers) == 1:
            return numbers[0] & PRIORITY_LOWEST
        priorities = sorted({number & PRIORITY_LOWEST for number in numbers})
        turn, is_other = divmod(row.starts, _URGENT_STARTS + 1)
        if len(priorities) == 1 or is_other < _URGENT_STARTS:
            return priorities[0]
        return priorities[-1 - turn % (len(priorities) - 1)]

    def _park(self, queue: bytes) -> None:
        """Stops scheduling new invocations from a queue while their object is locked.

        The whole queue waits for the lock as one entry in the object's inbox, and is unparked when
        that entry reaches the front.
        """
        store = self._store
        group = lock_of_queue(queue)
        row = self._store.pools.get(queue)
        assert group is not None
        assert row is not None
        lock = store.locks.get(group)
        assert lock is not None
        store.inbox.put(group, sequence_suffix(lock.tail), WaitingQueue(queue))
        store.locks.put(group, Lock(lock.holder, lock.acquired_at_ms, lock.head, lock.tail + 1))
        store.pools.put(queue, replace(row, is_parked=True))
        self.refresh(queue)

    # --- Turns and lines --------------------------------------------------------------------------

    def _alternate(self, queue: bytes, served: int) -> None:
        """Gives a queue's next start to a new invocation, if a resuming one has just passed it."""
        if (row := self._store.pools.get(queue)) is None:
            return
        bit = 1 << priority_of_line(served)
        is_passed = not is_new_line(served) and any(each.number == served + 1 for each in row.lines)
        starts = row.starts | bit if is_passed else row.starts & ~bit
        if starts != row.starts:
            self._store.pools.put(queue, replace(row, starts=starts))

    def _rotate_branch(self, key: bytes, priority: int) -> None:
        """Updates a branch's place among its siblings after it has started an invocation.

        Moves it to the back of its parent's FIFOs for ``priority`` once it has had as many starts
        as its weight allows. Also removes it from any FIFO for which it has no work ready.
        """
        parent = parent_of(key)
        row = self._store.pools.get(key) or EMPTY
        assert parent is not None
        startable = self._startable(key, row)
        held = _held(row)
        if startable == held and self._is_alone(parent, priority):
            return
        stays = is_pool(key) and self._stays_first(key, row)
        for number in held:
            if number not in startable or (number & PRIORITY_LOWEST == priority and not stays):
                self._dequeue_branch(parent, key, number)
        for number in startable:
            if number not in held or (number & PRIORITY_LOWEST == priority and not stays):
                self._enqueue_branch(parent, key, number)

    def _is_alone(self, parent: bytes, priority: int) -> bool:
        """Returns whether a pool has only one branch waiting at this priority."""
        lines = (self._store.pools.get(parent) or EMPTY).lines
        counts = [line.count for line in lines if line.number & PRIORITY_LOWEST == priority]
        return counts == [1]

    def _stays_first(self, key: bytes, row: Pool) -> bool:
        """Counts one start against a pool's weight, and returns whether the pool may go again.

        A pool with weight n starts up to n invocations in a row before its siblings get a turn.
        """
        matched = rule_of(self._store.ruleset, key)
        weight = matched[1].weight if matched is not None else 1
        starts = row.starts + 1 if row.starts + 1 < weight else 0
        if starts != row.starts:
            self._store.pools.put(key, replace(row, starts=starts))
        return starts > 0

    def _enqueue_branch(self, parent: bytes, key: bytes, number: int) -> None:
        above, position = self._append(parent, self._store.pools.get(parent) or EMPTY, number, key)
        self._store.pools.put(parent, above)
        row = self._store.pools.get(key) or EMPTY
        if number == PRIORITY_DEFAULT:
            row = replace(row, turn=position + 1)
        else:
            row = replace(row, turns=(*row.turns, (number, position)))
        self._store.pools.put(key, row)

    def _dequeue_branch(self, parent: bytes, key: bytes, number: int) -> None:
        row = self._store.pools.get(key) or EMPTY
        if number == PRIORITY_DEFAULT:
            position = row.turn - 1
            row = replace(row, turn=0)
        else:
            position = dict(row.turns)[number]
            row = replace(row, turns=tuple(each for each in row.turns if each[0] != number))
        above = self._store.pools.get(parent) or EMPTY
        self._put(parent, self._remove(parent, above, number, position))
        self._put(key, row)

    def _take_out(self, queue: bytes, line: int, position: int) -> None:
        row = self._store.pools.get(queue)
        assert row is not None
        row = self._remove(queue, row, line, position)
        self._put(queue, replace(row, waiting=row.waiting - 1))
        self._count_waiting(queue, -1)

    def _count_waiting(self, queue: bytes, change: int) -> None:
        pool: bytes | None = pool_of_queue(queue)
        while pool is not None:
            row = self._store.pools.get(pool) or EMPTY
            self._put(pool, replace(row, waiting=row.waiting + change))
            pool = parent_of(pool)

    def _put(self, key: bytes, row: Pool) -> None:
        """Stores the row of a pool or queue, or deletes the row if it is no longer needed."""
        is_used = row.usage or row.waiting or row.lines or row.turn or row.turns
        if is_used or row.look_at_ms or row.held_until_ms:
            self._store.pools.put(key, row)
        else:
            self._store.pools.delete(key)

    def _append(self, key: bytes, row: Pool, number: int, value: bytes) -> tuple[Pool, int]:
        """Appends a value to a row's FIFO, and returns the updated row and the value's position.

        FIFOs of the same priority share one sequence of positions, so comparing their heads shows
        which value has waited longest.
        """
        tail = 0
        line = None
        for current in row.lines:
            if current.number == number:
                line = current
            if (current.number ^ number) & PRIORITY_LOWEST == 0:
                tail = max(tail, current.tail)
        head, count = (line.head, line.count) if line is not None else (tail, 0)
        self._store.pool_turns.put(turn_key(key, number, tail), value)
        return _with_line(row, FifoRange(number, head, tail + 1, count + 1)), tail

    def _remove(self, key: bytes, row: Pool, number: int, position: int) -> Pool:
        """Removes a value from a FIFO and returns the updated row. Other positions stay valid."""
        line = next(each for each in row.lines if each.number == number)
        self._store.pool_turns.delete(turn_key(key, number, position))
        head = line.head
        if position == head and line.count > 1:
            head += 1
            while self._store.pool_turns.get(turn_key(key, number, head)) is None:
                head += 1
        return _with_line(row, FifoRange(number, head, line.tail, line.count - 1))

    def _first(self, key: bytes, line: FifoRange) -> bytes:
        """Peeks at the first value in a non-empty FIFO."""
        value = self._store.pool_turns.get(turn_key(key, line.number, line.head))
        invariant(value is not None, "the head of a line has a value", key=key)
        assert value is not None
        return value


def _has_capacity(row: Pool, rule: Rule) -> bool:
    return rule.concurrency is None or row.usage < rule.concurrency


def _is_resuming(number: int) -> bool:
    """Returns whether FIFO ``number`` is for resumed invocations, which bypass rate limits."""
    return STARTED <= number < RUNNING


def _is_free(store: PartitionStore, lock: bytes | None) -> bool:
    held = store.locks.get(lock) if lock is not None else None
    return held is None or held.holder == FREE


def _held(row: Pool) -> tuple[int, ...]:
    """Returns the sorted numbers of the parent's FIFOs in which a branch is waiting."""
    if not row.turns:
        return (PRIORITY_DEFAULT,) if row.turn else ()
    numbers = [number for number, _ in row.turns]
    return tuple(sorted([*numbers, PRIORITY_DEFAULT] if row.turn else numbers))


def _next_line(row: Pool, priority: int, numbers: tuple[int, ...]) -> FifoRange:
    """Of the FIFOs in ``numbers`` with this priority, returns the one with the oldest entry."""
    lines = [
        line
        for line in row.lines
        if line.number & PRIORITY_LOWEST == priority and line.number in numbers
    ]
    return lines[0] if len(lines) == 1 else min(lines, key=_head)


def _with_line(row: Pool, line: FifoRange) -> Pool:
    """Returns a copy of ``row`` with the FIFO ``line`` added, updated or, if empty, removed."""
    others = [each for each in row.lines if each.number != line.number]
    lines = [*others, line] if line.count else others
    return replace(row, lines=tuple(sorted(lines, key=_number) if len(lines) > 1 else lines))


def _number(line: FifoRange) -> int:
    return line.number


def _head(line: FifoRange) -> int:
    return line.head

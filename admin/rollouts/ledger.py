"""Records the order in which versions have served and how they fared, and judges the new ones."""

from collections import Counter
from collections.abc import Container, Iterable, Mapping
from itertools import takewhile

import msgspec

from perdure.admin.rollouts.findings import FailingHandler, Rollout
from perdure.admin.rollouts.rates import TROUBLED_MIN, HandlerRecord, Tally
from perdure.admin.rollouts.versions import Version

TRIAL_MS = 600_000
"""Failures that begin later aren't blamed on a version, if the handler has had enough calls."""
TRIAL_MS_MAX = 86_400_000
# A baseline with fewer calls is topped up from earlier versions.
_BASELINE_CALLS = 10
# Each program keeps this many versions that are out of use, and so do the HTTP deployments.
_FORMER_VERSIONS_MAX = 30
_HANDLERS_MAX = 2_000

Versions = Mapping[str, Version]


class VersionRecord(msgspec.Struct, omit_defaults=True):
    """How a version has fared."""

    key: str
    # When its trial began, or 0 if a rollback has returned to it.
    since_ms: int
    # Whether it receives new calls on any node. Stopping its workers isn't enough to change this.
    is_in_use: bool = False
    was_withdrawn: bool = False
    handlers: dict[str, HandlerRecord] = {}

    def begin_trial(self, now_ms: int) -> None:
        """Forgets earlier failures, whose cause, such as a missing migration, may be gone."""
        self.since_ms = now_ms
        self.handlers = {name: HandlerRecord(each.usual) for name, each in self.handlers.items()}

    @property
    def is_guilty(self) -> bool:
        return any(each.is_guilty for each in self.handlers.values())

    @property
    def has_served_well(self) -> bool:
        tallies = (each.usual for each in self.handlers.values())
        return not self.is_guilty and any(each.calls > each.troubled for each in tallies)

    @property
    def total(self) -> Tally:
        return sum((e.usual + e.recent + e.recovery for e in self.handlers.values()), Tally())


class Ledger(msgspec.Struct):
    """The records of the registered versions, in the order in which they came into use."""

    records: list[VersionRecord] = []
    saved_at_ms: int = 0

    def follow(self, versions: Versions, routed: Container[str], now_ms: int) -> None:
        """Notes which versions have come into use, given the keys of those that get new calls."""
        self.records = [each for each in self.records if each.key in versions]
        active = [version for key, version in versions.items() if key in routed]
        for version in sorted(active, key=lambda each: each.is_preferred):
            record = self._find(version)
            if not record.is_in_use:
                self._put_in_use(record, versions, active, now_ms)
        for record in self.records:
            is_withdrawn = versions[record.key].is_withdrawn
            if record.was_withdrawn and not is_withdrawn:
                record.begin_trial(now_ms)
            record.was_withdrawn = is_withdrawn
            if record.is_in_use and record.key not in routed:
                record.is_in_use = not any(map(versions[record.key].is_alternative_to, active))
        self._drop_oldest(versions)

    def add(self, versions: Versions, key: str, calls: Mapping[str, Tally], now_ms: int) -> None:
        """Adds a version's new calls, by handler."""
        record = self._find(versions[key])
        earlier = self._earlier(record, versions)
        age_ms = now_ms - record.since_ms
        is_new = age_ms < TRIAL_MS_MAX and bool(earlier)
        for name, new in calls.items():
            if name not in record.handlers and len(record.handlers) >= _HANDLERS_MAX:
                continue
            handler = record.handlers.setdefault(name, HandlerRecord())
            handler.is_blamed &= is_new or handler.is_failing
            is_on_trial = is_new and (age_ms < TRIAL_MS or handler.usual.calls < TROUBLED_MIN)
            is_compared = handler.is_blamed if handler.recent.calls else is_on_trial
            baseline = _baseline(earlier, name) if is_compared else handler.usual
            handler.add(new, baseline, is_on_trial=is_on_trial)

    def judge(self, versions: Versions, serving: Container[str]) -> list[Rollout]:
        """Returns the preferred versions, and the others in ``serving`` that are failing."""
        records = {each.key: each for each in self.records}
        # A service that the code no longer has still prefers the last version that had it.
        preferred = {e.program or e.key: e.key for e in versions.values() if e.is_preferred}
        others = [e.key for e in self.records if e.key in serving and e.is_guilty]
        return [
            self._describe(records.get(key) or VersionRecord(key, 0), versions, key in serving)
            for key in dict.fromkeys([*preferred.values(), *others])
            if key in versions
        ]

    def _describe(self, record: VersionRecord, versions: Versions, is_serving: bool) -> Rollout:
        version, earlier = versions[record.key], self._earlier(record, versions)
        good = next((each for each in earlier if each.has_served_well), None)
        former = good or next((each for each in earlier if not each.is_guilty), None)
        previous = versions[former.key] if former is not None else None
        # One that came and went between two rounds has no record, so only its age places it.
        newer = {*takewhile(lambda key: good is None or key != good.key, reversed([*versions]))}
        since = [
            *takewhile(lambda each: each is not good, earlier),
            *(each for each in earlier if each.key in newer and not each.handlers),
        ]
        return Rollout(
            program=version.program,
            services=sorted(version.services),
            deployment=version.id,
            version=version.name,
            previous=previous.id if previous is not None else None,
            previous_version=previous.name if previous is not None else None,
            untried=[*dict.fromkeys(versions[e.key].id for e in since if not e.is_guilty)],
            now=record.total,
            before=former.total if former is not None else None,
            failing=[
                FailingHandler(name, each.recent, _baseline(earlier, name), each.usual)
                for name, each in sorted(record.handlers.items())
                if is_serving and each.is_guilty
            ],
        )

    def _earlier(self, record: VersionRecord, versions: Versions) -> list[VersionRecord]:
        """Returns the versions that came before one and aren't withdrawn, latest first."""
        version = versions[record.key]
        places = {each.key: index for index, each in enumerate(self.records)}
        place = places.get(record.key, len(places))
        # A version has no record if it was replaced before any node judged versions.
        older = [*versions][: [*versions].index(record.key)]
        unrecorded = [VersionRecord(key, 0) for key in older if key not in places]
        return [
            each
            for each in reversed([*unrecorded, *self.records[:place]])
            if (other := versions.get(each.key)) is not None
            and other.is_alternative_to(version)
            and not other.is_withdrawn
        ]

    def _find(self, version: Version) -> VersionRecord:
        record = next((each for each in self.records if each.key == version.key), None)
        if record is None:
            record = VersionRecord(version.key, version.deployments[0].created_at_ms)
            # It has come and gone between two rounds, unless it is about to be put in use.
            in_use = (index for index, each in enumerate(self.records) if each.is_in_use)
            self.records.insert(next(in_use, len(self.records)), record)
        return record

    def _put_in_use(
        self, record: VersionRecord, versions: Versions, active: list[Version], now_ms: int
    ) -> None:
        version, record.is_in_use = versions[record.key], True
        replaced = [
            each
            for each in self.records
            if each.is_in_use and versions[each.key].is_alternative_to(version)
        ]
        is_lagging = any(e.is_preferred and e.is_alternative_to(version) for e in active)
        if version.is_withdrawn or (is_lagging and not version.is_preferred):
            return  # Some node has nothing better, which isn't a deploy.
        if record.has_served_well and any(
            each.is_guilty or versions[each.key].is_withdrawn for each in replaced
        ):
            record.since_ms = 0
        elif replaced:
            record.begin_trial(now_ms)
        self.records = [*(each for each in self.records if each is not record), record]

    def _drop_oldest(self, versions: Versions) -> None:
        counts, kept = Counter[str](), list[VersionRecord]()
        for record in reversed(self.records):
            program = versions[record.key].program
            counts[program] += not record.is_in_use
            if record.is_in_use or counts[program] <= _FORMER_VERSIONS_MAX:
                kept.append(record)
        self.records = kept[::-1]


def _baseline(earlier: Iterable[VersionRecord], name: str) -> Tally:
    """Returns a handler's calls on the last version that served it well."""
    total = Tally()
    for record in earlier:
        if (handler := record.handlers.get(name)) is not None and not handler.is_guilty:
            calls = handler.baseline
            total += calls.limited_to(_BASELINE_CALLS - total.calls) if total.calls else calls
            if total.calls >= _BASELINE_CALLS:
                break
    return total

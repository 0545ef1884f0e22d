"""Answers the invariants' questions about a finished run, above all: what could have stopped this?

Nothing here predicts what the engine does. It only traces an operator's actions and a call's
options along the paths by which the manual says that they spread.
"""

from collections import defaultdict
from math import inf

from tests.simulation.harness.product import scenario as s
from tests.simulation.harness.product.call_tree import CallTree, Site
from tests.simulation.harness.product.ledger import Event, Execution, Kind, Ledger
from tests.simulation.harness.product.program import SCHEDULED_TOKEN

_REQUEST_S = 0.1  # without faults, a request has taken effect by then


class History:
    """A scenario together with the ledger of its run."""

    def __init__(self, scenario: s.Scenario, ledger: Ledger) -> None:
        self.setup, self.tree, self.ledger = scenario.setup, CallTree(scenario), ledger
        self.find, self.site_of, self.records = ledger.find, self.tree.site_of, ledger.at_end
        self.has_faults = bool(self.find(Kind.DISRUPTING, Kind.OUTAGE))
        self.has_ended = all(record.outcome for record in self.records.values())
        self.retried_at = min((event.at for event in self.find(Kind.RETRYING)), default=inf)
        self.steps = [step for step in ledger.executions if step.token != SCHEDULED_TOKEN]
        self.sites_by_invocation = defaultdict[str, list[Site]](list)
        for event in self.find(Kind.ACCEPTED, Kind.SENT, Kind.RERUN, Kind.ENTERED):
            sites = self.sites_by_invocation[event.invocation]
            if self.site_of(event.token) not in sites:
                sites.append(self.site_of(event.token))

    def has_used_old_lifecycle(self) -> bool:
        """Returns whether anything but ordinary progress happened before an upgrade was complete.

        Otherwise, everything that the new apply version guarantees holds for work in flight too.
        """
        upgraded_at = max((event.at for event in self.find(Kind.UPGRADED)), default=-inf)
        for event in self.ledger.events:
            if event.at > upgraded_at:
                break
            if event.kind in (Kind.MANAGING, Kind.BULK, Kind.ERASING, Kind.RAISED):
                return True
            if event.kind is Kind.ENTERED and event.detail:  # it has continued as new
                return True
            if event.kind in (Kind.SENDING, Kind.ENTERED):
                sites = self.tree.sites_of(self.site_of(event.token).story)
                if any(map(self._has_lifecycle_options, sites)):
                    return True
        return False

    def _has_lifecycle_options(self, site: Site) -> bool:
        call = site.call
        has_timeout = site.token in self.tree.under_timeout
        has_options = call.deadline or call.unique or call.host
        return bool(has_options or call.target in s.GATHERED or has_timeout)

    def steps_of(self, site: Site) -> list[Execution]:
        return [step for step in self.steps if self.site_of(step.token) is site]

    def is_in_background(self, step: Execution) -> bool:
        return getattr(self.tree.operations[step.token], "in_background", False)

    def was_left_running(self, step: Execution, at: float) -> bool:
        """Returns whether this is a background step that hadn't been asked to stop by then."""
        return self.is_in_background(step) and step.interrupted > at

    # --- What the operator did --------------------------------------------------------------------

    def single(self, site: Site, *verbs: str) -> list[Event]:
        """Returns the requests that applied one of the verbs to an invocation of the call."""
        events = self.find(Kind.MANAGING, token=site.token)
        return [event for event in events if event.detail in verbs]

    def bulk(self, site: Site, *verbs: str) -> list[Event]:
        """Returns the bulk operations with one of the verbs that could select the call."""
        events = [] if site.call.is_shared else self.find(Kind.BULK, token=site.story.call.token)
        return [event for event in events if event.detail in verbs]

    def requests(self, site: Site, *verbs: str) -> list[Event]:
        return self.single(site, *verbs) + self.bulk(site, *verbs)

    def is_resumed(self, event: Event, until: float) -> bool:
        """Returns whether an event's invocation may have been resumed from then to ``until``."""
        repairs = [each for each in self.find(Kind.RESUMING) if each.invocation == event.invocation]
        resumes = repairs + self.requests(self.site_of(event.token), "resume")
        return any(event.at - _REQUEST_S <= each.at <= until for each in resumes)

    def has_service_pause(self, since: float = 0, until: float = inf) -> bool:
        """Returns whether any service may have been paused at some point in a period."""
        pauses = zip(self.find(Kind.PAUSING_SERVICE), self.find(Kind.RESUMING_SERVICE), strict=True)
        return any(pause.at <= until and since <= end.at + _REQUEST_S for pause, end in pauses)

    def has_unknown_outcome(self, site: Site) -> bool:
        """Returns whether a request of the story may have taken effect later, or twice."""
        return bool(self.find(Kind.NO_RESPONSE, token=site.story.call.token))

    def is_erased(self, site: Site) -> bool:
        """Erasing a label skips work with another value. Erasing a key reaches all descendants."""
        erasures = self.find(Kind.ERASING, token=site.story.call.token)
        is_skipped = site.call.is_shared and not self._may_lose_label(site)
        return any(event.detail or not is_skipped for event in erasures)

    def _may_lose_label(self, site: Site) -> bool:
        """A batch has only the labels that all its calls share."""
        batched = [each.call for each in self.tree.sites if each.call.target == "batch"]
        return site.call in batched and not all(call.is_shared for call in batched)

    def is_deleted(self, site: Site) -> bool:
        """Returns whether a record of the call may be gone before the usual retention ends."""
        return self.is_erased(site) or bool(self.requests(site, "purge")) or self.is_brief(site)

    def is_gone(self, site: Site) -> bool:
        """Returns whether an invocation of the call has run, but is no longer listed at the end."""
        entries = self.find(Kind.ENTERED, token=site.token)
        return any(event.invocation not in self.records for event in entries)

    def is_brief(self, site: Site) -> bool:
        return self.setup.has_brief_journals and site.call.target == "object"

    def is_reusable(self, site: Site) -> bool:
        return self.setup.has_reusable_workflows and site.call.target == "workflow"

    def is_rerun(self, site: Site) -> bool:
        """Returns whether the call was rerun or retried before the repair phase."""
        return bool(self.requests(site, "rerun", "retry"))

    # --- How that spreads -------------------------------------------------------------------------

    def may_be_killed(self, site: Site) -> bool:
        return self.is_erased(site) or bool(self._kills(site))

    def _kills(self, site: Site) -> list[Event]:
        """A kill also reaches the calls and sends of the victim's current run."""
        inherited = self._kills(site.parent) if site.parent is not None else []
        reaching = [kill for kill in inherited if not self._is_detached(site, kill)]
        return self.requests(site, "kill") + reaching

    def _is_detached(self, site: Site, kill: Event) -> bool:
        """Returns whether the killed invocation had continued as new since it made the call."""
        assert site.parent is not None
        runs = [
            event.detail
            for event in self.find(Kind.ENTERED, token=site.parent.token)
            if event.invocation == kill.invocation and event.at < kill.at
        ]
        return bool(runs) and runs[-1] > site.parent_run

    def may_be_cancelled(self, site: Site) -> bool:
        return bool(self.single(site, "cancel")) or self.may_be_cancelled_implicitly(site)

    def may_be_cancelled_implicitly(self, site: Site) -> bool:
        """Returns whether anything may cancel the call, other than a request for its own id."""
        call = site.call
        is_direct = call.deadline or call.unique == "replace" or self.bulk(site, "cancel")
        return bool(is_direct) or self.may_be_cancelled_by_caller(site)

    def may_be_cancelled_by_caller(self, site: Site) -> bool:
        if site.parent is None:
            return False
        is_repeated = site.call.target != "workflow" and self.single(site.parent, "interrupt")
        if is_repeated or not site.call.is_awaited:
            return bool(is_repeated)
        return site.token in self.tree.under_timeout or self.may_be_cancelled(site.parent)

    def may_be_stopped(self, site: Site) -> bool:
        return self.may_be_cancelled(site) or self.may_be_killed(site)

    def may_time_out(self, token: int) -> bool:
        """Returns whether an ``asyncio.timeout`` covers a token, here or in a waiting caller."""
        if token in self.tree.under_timeout:
            return True
        site = self.site_of(token)
        if site.parent is None or not site.call.is_awaited:
            return False
        return site.token in self.tree.under_timeout or self.may_time_out(site.parent.token)

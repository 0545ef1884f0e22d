"""The verdicts on new versions, as the admin API and the status report them."""

import msgspec

from perdure.admin.rollouts.rates import Tally


class FailingHandler(msgspec.Struct, frozen=True):
    """A handler, as `Service/handler`, or a Django task that fails more often on a new version.

    `now` counts the calls since the failures began. `before` has none if the handler is new.
    `at_first` counts this version's calls until the failures began.
    """

    handler: str
    now: Tally
    before: Tally
    at_first: Tally = Tally()


class Rollout(msgspec.Struct, frozen=True, kw_only=True):
    """A version's recent calls, compared with those of `previous`, the last version to serve well.

    `untried` has the IDs of any versions in between that had too few calls to tell, latest first.
    For an HTTP deployment, `program` is empty and `version` is its ID.
    """

    program: str
    services: list[str]
    deployment: str
    version: str
    previous: str | None
    previous_version: str | None
    untried: list[str] = []
    now: Tally
    before: Tally | None
    failing: list[FailingHandler]


class Rollouts(msgspec.Struct, frozen=True):
    """The preferred versions, followed by any others that still serve and are failing.

    `is_complete` is false if a node's calls couldn't be counted.
    """

    rollouts: list[Rollout]
    is_complete: bool

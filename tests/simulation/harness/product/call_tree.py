"""The static structure of a scenario: which call makes which, and where each operation is."""

from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.simulation.harness.product import scenario as s


@dataclass(eq=False)
class Site:
    """A call, at its position in a story. It can lead to any number of invocations."""

    call: s.Call
    story: s.Story
    parent: "Site | None" = None
    parent_run: int = 0  # how often the parent has continued as new before it makes the call
    operations: list[s.Operation] = field(default_factory=list)  # including nested ones

    @property
    def token(self) -> int:
        return self.call.token

    def lineage(self) -> Iterator["Site"]:
        """Yields this site and its ancestors."""
        yield self
        if self.parent is not None:
            yield from self.parent.lineage()

    def contains(self, kind: type) -> bool:
        return any(isinstance(operation, kind) for operation in self.operations)


class CallTree:
    """Finds the sites and operations of a scenario by their tokens."""

    def __init__(self, scenario: s.Scenario) -> None:
        self.scenario = scenario
        self.sites: list[Site] = []
        self.operations: dict[int, s.Operation] = {}
        self.under_timeout: set[int] = set()  # tokens within a timeout of their own handler
        self._site_of: dict[int, Site] = {}
        for story in scenario.stories:
            self._add_site(Site(story.call, story))

    def site_of(self, token: int) -> Site:
        """Returns the site of a call, or the site whose handler performs an operation."""
        return self._site_of[token]

    def sites_of(self, story: s.Story) -> list[Site]:
        return [site for site in self.sites if site.story is story]

    def _add_site(self, site: Site) -> None:
        self.sites.append(site)
        self._site_of[site.token] = site
        self._add_operations(site, site.call.body, run=0, has_timeout=False)

    def _add_operations(self, site: Site, body: s.Operations, run: int, has_timeout: bool) -> None:
        for operation in body:
            site.operations.append(operation)
            if (token := getattr(operation, "token", None)) is not None:
                self.operations[token], self._site_of[token] = operation, site
                if has_timeout:
                    self.under_timeout.add(token)
            match operation:
                case s.Continue():
                    run += 1
                case s.Call():
                    self._add_site(Site(operation, site.story, site, run))
                case s.Timeout():
                    self._add_operations(site, operation.body, run, has_timeout=True)
                case s.Compensated():
                    self._add_operations(site, operation.body, run, has_timeout)

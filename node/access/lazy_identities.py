"""Loads the modules for tokens, client certificates and proxies when the first rules for them come.

Few nodes have such rules. The others start sooner without these modules.
"""

from collections.abc import Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.node.access.authenticator import Authenticator
from perdure.node.access.register import Access

if TYPE_CHECKING:  # loaded with the first rules
    from perdure.node.access.identities import IdentityRules
    from perdure.node.access.issuers import Issuers

Start = Callable[[Coroutine[Any, Any, None]], object]


class LazyIdentities:
    """The rules for callers without an API key, at all gates of a node.

    ``start`` runs the task that fetches the keys of issuers.
    """

    def __init__(
        self, gates: Sequence[Authenticator], clock: Clock, entropy: Entropy, start: Start
    ) -> None:
        self._gates = gates
        self._clock = clock
        self._entropy = entropy
        self._start = start
        self._rules: IdentityRules | None = None

    @property
    def issuers(self) -> "Issuers | None":
        """The issuers of accepted tokens; None if there were none yet."""
        return self._rules.issuers if self._rules is not None else None

    def replace(self, access: Access) -> None:
        """Uses other rules from now on."""
        if self._rules is None:
            if not access.has_identity_rules:
                return
            self._rules = self._load()
        self._rules.replace(access)

    def _load(self) -> "IdentityRules":
        from perdure.node.access.identities import IdentityRules
        from perdure.node.access.issuers import Issuers

        rules = IdentityRules(Issuers(self._clock, self._entropy))
        for gate in self._gates:
            gate.identities = rules
        self._start(rules.issuers.run())
        return rules

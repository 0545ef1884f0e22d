"""Defers importing the code for identity rules until a rule is configured.

Identity rules apply to callers that authenticate with a token, a client certificate or a proxy.
Most nodes have no such rules, and start faster without the imports.
"""

from collections.abc import Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any

from perdure.access.authenticator import Authenticator
from perdure.access.register import Access
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy

if TYPE_CHECKING:  # imported once identity rules exist
    from perdure.access.identities import IdentityRules
    from perdure.access.issuers import Issuers

Start = Callable[[Coroutine[Any, Any, None]], object]


class LazyIdentities:
    """Enables identity rules on a node's authenticators once the first rule is configured.

    ``start`` spawns the background task that fetches keys from token issuers.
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
        """The trusted token issuers, or None if no identity rules have been loaded yet."""
        return self._rules.issuers if self._rules is not None else None

    def replace(self, access: Access) -> None:
        """Replaces the current identity rules with those in ``access``.

        The first call with any rules also enables them on the authenticators, and starts fetching
        keys from token issuers.
        """
        if self._rules is None:
            if not access.has_identity_rules:
                return
            self._rules = self._load()
        self._rules.replace(access)

    def _load(self) -> "IdentityRules":
        from perdure.access.identities import IdentityRules
        from perdure.access.issuers import Issuers

        rules = IdentityRules(Issuers(self._clock, self._entropy))
        for gate in self._gates:
            gate.identities = rules
        self._start(rules.issuers.run())
        return rules

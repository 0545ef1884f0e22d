"""The systems under test, by name."""

from bench.systems.base import System
from bench.systems.dbos import Dbos, DbosSqlite
from bench.systems.queues import QUEUES, PerdureSteplessQueue
from bench.systems.restate_sdk import (
    Perdure,
    PerdureEmbedded,
    PerdurePlain,
    PerdureTs,
    PerdureUp,
    Reference,
    ReferenceTs,
)
from bench.systems.temporal import Temporal

_KINDS: tuple[type[System], ...] = (
    Perdure,
    Reference,
    PerdurePlain,
    PerdureUp,
    PerdureEmbedded,
    PerdureTs,
    ReferenceTs,
    Dbos,
    DbosSqlite,
    Temporal,
    PerdureSteplessQueue,
    *QUEUES,
)
SYSTEMS = {kind.name: kind for kind in _KINDS}

"""Run modes, and the conditions under which each setting applies."""

from enum import Flag, auto

import msgspec


class Mode(Flag):
    """How a node is run."""

    SINGLE = auto()
    PROCESSES = auto()  # several engine processes on one machine, without a configured cluster
    CLUSTER = auto()
    DEV = auto()
    EMBEDDED = auto()  # configured only through ``Embedded``'s arguments, so no setting applies


class Risk(Flag):
    """The harm that ignoring a setting could cause: missing data or an unprotected port.

    If the harm would actually occur, the node refuses to start instead of logging a warning.
    """

    NONE = 0
    DATA = auto()  # a new node would serve without the data that it should have
    INGRESS = auto()  # the port would be less protected than the setting demands
    ADMIN = auto()


MODE_PHRASES = {
    Mode.SINGLE: "on a single node",
    Mode.PROCESSES: "with `--engine-processes` outside a cluster",
    Mode.CLUSTER: "in a cluster",
    Mode.DEV: "with `perdure dev`",
    Mode.EMBEDDED: "in an embedded engine",
}
"""How each run mode is described in messages such as "it has no effect on a single node"."""


class Applies(msgspec.Struct, frozen=True):
    """The modes and conditions in which a setting has an effect.

    Conditions are strings that refer to other settings. ``"key"`` is true if that setting has a
    value other than ``none`` or ``false``. ``"key=prefix"`` also requires the value to start with
    ``prefix``.
    """

    modes: Mode
    # If not empty, at least one of these conditions must hold.
    needs: tuple[str, ...] = ()
    # None of these conditions may hold.
    unless: tuple[str, ...] = ()
    risk: Risk = Risk.NONE
    # If not empty, at least one of these must hold on a node that runs a program's workers.
    program_needs: tuple[str, ...] = ()

    def given(self, *conditions: str) -> "Applies":
        """Returns a copy that applies only if at least one of the conditions holds."""
        return msgspec.structs.replace(self, needs=conditions)

    def without(self, *conditions: str) -> "Applies":
        """Returns a copy that applies only if none of the conditions holds."""
        return msgspec.structs.replace(self, unless=conditions)

    def guarding(self, risk: Risk) -> "Applies":
        """Returns a copy with ``risk`` set, marking the setting as unsafe to ignore."""
        return msgspec.structs.replace(self, risk=risk)


CLUSTERS = Applies(Mode.CLUSTER)
PROCESS_GROUPS = Applies(Mode.CLUSTER | Mode.PROCESSES)
SERVERS = Applies(Mode.CLUSTER | Mode.PROCESSES | Mode.SINGLE)
ALL_NODES = Applies(SERVERS.modes | Mode.DEV)


def describe_conditions(conditions: tuple[str, ...]) -> str:
    """Formats conditions for a message, joined by "or"."""
    return " or ".join(f"`{each}…`" if each.endswith("/") else f"`{each}`" for each in conditions)

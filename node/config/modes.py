"""The ways to run a node, and the declaration of where a setting has an effect. Pure."""

from enum import Flag, auto

import msgspec


class Mode(Flag):
    """How a node is run."""

    SINGLE = auto()
    PROCESSES = auto()  # several engine processes on one machine, without a configured cluster
    CLUSTER = auto()
    DEV = auto()
    EMBEDDED = auto()  # has only the arguments of ``Embedded``, so no setting lists it


class Risk(Flag):
    """What ignoring a setting puts at risk. A node refuses to start rather than take the risk."""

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
"""Completes the sentence "It has no effect …"."""


class Applies(msgspec.Struct, frozen=True):
    """Where a setting has an effect.

    A condition is the key of another setting, which must have a value, or ``key=text``, where its
    value must start with the text.

    Attributes:
        needs: At least one of these conditions must hold, if there are any.
        unless: None of these conditions may hold.
        with_program: Whether it also has an effect on a node that runs a program's workers.
    """

    modes: Mode
    needs: tuple[str, ...] = ()
    unless: tuple[str, ...] = ()
    risk: Risk = Risk.NONE
    with_program: bool = True

    def given(self, *conditions: str) -> "Applies":
        """Returns a copy that needs one of the conditions."""
        return msgspec.structs.replace(self, needs=conditions)

    def without(self, *conditions: str) -> "Applies":
        """Returns a copy that any of the conditions rules out."""
        return msgspec.structs.replace(self, unless=conditions)

    def guarding(self, risk: Risk) -> "Applies":
        """Returns a copy for a setting that is dangerous to ignore."""
        return msgspec.structs.replace(self, risk=risk)


CLUSTERS = Applies(Mode.CLUSTER)
PROCESS_GROUPS = Applies(Mode.CLUSTER | Mode.PROCESSES)
SERVERS = Applies(Mode.CLUSTER | Mode.PROCESSES | Mode.SINGLE)
ALL_NODES = Applies(SERVERS.modes | Mode.DEV)


def describe_conditions(conditions: tuple[str, ...]) -> str:
    """Returns the conditions as words, joined by "or"."""
    return " or ".join(f"`{each}…`" if each.endswith("/") else f"`{each}`" for each in conditions)

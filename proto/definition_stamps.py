"""The protocol extension that records which definition of a handler issued a command.

A handler that has previous definitions appends a *stamp* to each of its commands. Servers store
commands verbatim and other SDK releases ignore unknown fields, so stamps work with all of them.
"""

from typing import NamedTuple

STAMP_FIELD = 1020
"""The protobuf field number, in every type of command."""

SUPERSEDED_FIELD = 1021
"""Accompanies a stamp with the labels of all older definitions, one per line."""

PREVIOUS_METADATA = "perdure.previous"
"""The handler metadata that lists the labels of all previous definitions, in the same form."""

GUARDS_METADATA = "perdure.guards"
"""The handler metadata that lists the names of the current definition's guards, one per line."""

VERSION_BYTES = 6


class Stamp(NamedTuple):
    version: bytes  # a hash of the program's code
    definition: str  # the name of a previous definition, or "" for the current one


def encode_stamp(stamp: Stamp) -> bytes:
    return stamp.version + stamp.definition.encode()


def decode_stamp(content: bytes) -> Stamp:
    return Stamp(content[:VERSION_BYTES], content[VERSION_BYTES:].decode(errors="replace"))

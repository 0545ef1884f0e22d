"""Detects a replaced or rolled-back data directory at startup by comparing generations.

A node writes its generation to a marker on disk before publishing it in the metadata. The marker
therefore equals the published generation, or is one higher after a crash between the two writes.
Any other difference means that the disk was swapped, cloned or rolled back, or that the metadata
lost a write (I-19, I-21).
"""

from enum import Enum


class StartDecision(Enum):
    """The outcome of the startup check of a data directory."""

    JOIN = "join"
    START = "start"
    DATA_LOSS = "data_loss"
    METADATA_REGRESSED = "metadata_regressed"


def check_generation(
    marker: int | None, published: int, *, was_writable: bool = True
) -> StartDecision:
    """Decides whether a node can start, by comparing its generation on disk with the metadata.

    Args:
        marker: The generation on disk, or None if the disk is empty.
        published: The generation in the node's register, or 0 if there is no register.
        was_writable: Whether the node's previous disk may hold records that count towards quorums.
    """
    if marker is None:
        is_lost = published > 0 and was_writable
        return StartDecision.DATA_LOSS if is_lost else StartDecision.JOIN
    if marker in (published, published + 1):
        return StartDecision.START
    return StartDecision.DATA_LOSS if marker < published else StartDecision.METADATA_REGRESSED

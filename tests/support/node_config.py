"""The configuration of a node that listens on free loopback ports."""

from pathlib import Path

from msgspec.structs import replace

from perdure.node.config.model import Config
from perdure.node.config.values import Address


def loopback_config(folder: Path) -> Config:
    anywhere = Address("127.0.0.1", 0)
    config = Config(base_dir=folder, bind_address=anywhere)
    return replace(
        config,
        ingress=replace(config.ingress, bind_address=anywhere),
        admin=replace(config.admin, bind_address=anywhere),
    )

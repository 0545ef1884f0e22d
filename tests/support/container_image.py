"""The ports and the configuration of a node that runs in the container image."""

import re

from tools.repository import ROOT

from perdure.node.config.model import Config
from perdure.node.config.resolution import resolve

DEPLOY = ROOT / "deploy"
PORTS = {
    Config().ingress.bind_address.port,
    Config().admin.bind_address.port,
    Config().bind_address.port,
    Config().cluster.bind_address.port,
    Config().cluster.bind_address.port + 1,  # the metadata member
}


def image_environment() -> dict[str, str]:
    text = (DEPLOY / "Dockerfile").read_text()
    return dict(re.findall(r"(_?PERDURE_\w+)=(\S+)", text))


def config_of(environment: dict[str, str]) -> Config:
    return resolve(None, {**image_environment(), **environment}, {}).config

"""Applies the log settings to this process."""

from perdure.core import structured_logging
from perdure.node.config.enums import LogColours
from perdure.node.config.model import Config


def start_logging(config: Config) -> None:
    """Configures the process's log level, format and colours."""
    colours = {LogColours.ALWAYS: True, LogColours.NEVER: False}.get(config.log_colours)
    structured_logging.configure(config.log_level.value, config.log_format.value, colours)

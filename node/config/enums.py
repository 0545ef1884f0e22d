"""Enumerations for settings with a fixed set of values."""

from enum import Enum


class LogLevel(Enum):
    """The minimum severity of logged events."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFormat(Enum):
    PRETTY = "pretty"
    COMPACT = "compact"
    JSON = "json"


class LogColours(Enum):
    """When to colour log output. ``AUTO`` uses colours if stderr is a terminal."""

    AUTO = "auto"
    ALWAYS = "always"
    NEVER = "never"


class HttpCore(Enum):
    """The HTTP implementation. ``AUTO`` selects ``ZTTP`` if it is installed."""

    AUTO = "auto"
    ZTTP = "zttp"
    HYPER = "hyper"


class AuditDestination(Enum):
    """Where the audit log is written. ``STDERR`` writes to both stderr and the file."""

    FILE = "file"
    STDERR = "stderr"


class MetricsAccess(Enum):
    """Whether the metrics endpoint requires an API key."""

    OPEN = "open"
    CLOSED = "closed"


class UiMode(Enum):
    """What users can do in the web UI."""

    FULL = "full"
    READ_ONLY = "read-only"
    OFF = "off"


class UiColour(Enum):
    """Colours of the label that distinguishes clusters in the web UI."""

    GREY = "grey"
    GREEN = "green"
    BLUE = "blue"
    AMBER = "amber"
    RED = "red"


class StreamKeep(Enum):
    """Whether a full stream rejects appends (``ALL``) or drops its oldest content (``LATEST``)."""

    ALL = "all"
    LATEST = "latest"

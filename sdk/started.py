"""Re-exports these classes under the module name that pickles from release 0.5.0 refer to."""

from perdure.sdk.client.started import Rewind, Started, Status

__all__ = ["Rewind", "Started", "Status"]

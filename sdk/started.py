"""Re-exports client classes under their old module name, so that 0.5.0 pickles still load."""

from perdure.sdk.client.started import Rewind, Started, Status

__all__ = ["Rewind", "Started", "Status"]

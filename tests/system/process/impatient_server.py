"""A perdure server that reports stalled work after two seconds rather than a minute.

Runs as ``python -m tests.system.process.impatient_server server …``.
"""

from perdure.admin.api.progress import stall_watch
from perdure.cli.main import main

if __name__ == "__main__":
    vars(stall_watch).update(CHECK_INTERVAL_MS=300, GRACE_MS=2000)
    main()

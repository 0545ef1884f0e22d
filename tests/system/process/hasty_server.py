"""A perdure server that changes the metadata voters after seconds rather than minutes.

Runs as ``python -m tests.system.process.hasty_server server …``.
"""

from perdure.cli.main import main
from perdure.cluster.control import voter_moves
from perdure.cluster.protocol import voter_placement

if __name__ == "__main__":
    vars(voter_moves)["VOTER_CHECK_MS"] = 500
    vars(voter_placement)["VOTER_SETTLE_MS"] = 2000
    main()

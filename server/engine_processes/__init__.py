"""Multiple engine processes on one machine, each running a node behind the same ports."""

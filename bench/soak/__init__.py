"""Long runs under a steady load, which show what grows or fails over time."""

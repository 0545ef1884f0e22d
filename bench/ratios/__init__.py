"""What the paths that applications take cost, each relative to a baseline from the same run."""

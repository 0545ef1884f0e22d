"""One invocation's consecutive attempts, and the choice of a worker for each."""

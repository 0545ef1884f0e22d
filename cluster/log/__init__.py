"""The replicated log's I/O layer, which drives the state machines in ``cluster.protocol``."""

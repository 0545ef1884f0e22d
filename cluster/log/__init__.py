"""The replicated log: runs the log protocols against the disk and the network."""

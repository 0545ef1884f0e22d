"""The built-in metadata store: registers replicated with Raft, using pysyncobj."""

"""The built-in metadata store: versioned key-value pairs (*registers*), replicated with Raft."""

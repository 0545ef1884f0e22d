"""Node identity and cluster bootstrap: creating, joining, restoring and recovering a cluster."""

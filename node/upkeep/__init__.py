"""Background work on a node's log and tables: compaction, trimming, comparison and scrubbing."""

"""The metadata store: linearizable registers that hold the cluster's configuration."""

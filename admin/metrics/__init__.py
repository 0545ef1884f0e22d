"""Health checks and Prometheus metrics, served on the node port."""

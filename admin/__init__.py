"""Operator interfaces: the admin API, web UI, SQL, metrics and maintenance."""

"""Endpoints that summarize or search across resources, mostly for the web UI."""

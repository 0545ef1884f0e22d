"""Endpoints that erase a customer's data and report the progress."""

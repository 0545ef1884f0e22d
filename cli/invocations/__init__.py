"""Commands for invocations and their data."""

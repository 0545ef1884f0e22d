"""Decides when sagas compensate, and records that in the journal."""

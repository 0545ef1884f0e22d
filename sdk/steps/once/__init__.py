"""Exactly-once database steps, which are declared with the ``once`` option.

A step's result is stored in the user's database, in the same transaction as the step's own writes.
A retry therefore finds the stored result instead of repeating the writes.
"""

"""Diagnosis: the status of a cluster, and the problems that follow from it."""

"""Clustering: metadata registers, the replicated log and partition leadership."""

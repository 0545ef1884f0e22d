"""Calls services on AWS Lambda."""

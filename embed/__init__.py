"""Runs the perdure engine inside an application or a test. See DESIGN.md."""

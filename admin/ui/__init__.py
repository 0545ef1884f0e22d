"""The web UI for operators, served on the admin port under ``/ui/``."""

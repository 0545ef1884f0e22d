"""Read-only SQL queries over the tables of all nodes. DESIGN.md explains how they are run."""

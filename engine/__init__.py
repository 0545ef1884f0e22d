"""A partition's state machine, which applies commands to the tables and returns actions."""

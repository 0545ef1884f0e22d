"""The log, membership and leadership protocols as pure state machines, with no clock or I/O."""

"""The parts of the invoker that decide which invocations get a session."""

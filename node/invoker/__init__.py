"""The invoker, which runs invocations by calling services. Each has one attempt at a time."""

"""The invoker, which runs invocations concurrently, each with one attempt at a time."""

"""The invoker, which runs invocations by calling the services that implement their handlers.

An invocation has at most one attempt in progress at a time.
"""

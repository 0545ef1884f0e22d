"""OpenTelemetry tracing for requests, invocations and attempts."""

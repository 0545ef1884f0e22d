"""Programs whose processes connect to the server, which then calls their handlers."""

"""Workers: processes that connect to the server, which then calls their handlers."""

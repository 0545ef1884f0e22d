"""An HTTP client and server, built from sans-I/O codecs and asyncio connections."""

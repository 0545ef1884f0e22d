"""CLI exceptions, in a separate module so that they are fast to import."""


class AdminApiError(Exception):
    """An error response from the admin API. ``code`` is None if it has no error code."""

    def __init__(self, request: str, status: int, code: str | None, message: str) -> None:
        super().__init__(message)
        self.request = request
        self.status = status
        self.code = code
        self.message = message

"""The metadata keys that describe the exception behind a step's final failure.

The metadata is stored only in the step's own journal entry. The SDK removes it before the handler
sees the error, so that callers never receive a traceback.
"""

CLASSES = "perdure-step-classes"
"""The exception's class and its bases, each as ``module:qualname``, separated by spaces."""
MESSAGE = "perdure-step-message"
LOCATION = "perdure-step-location"
TRACEBACK = "perdure-step-traceback"
# The exception's arguments and attributes as JSON. Present only if the SDK is to rebuild it.
STATE = "perdure-step-state"


def class_name(classes: str) -> str:
    """Returns the name of an exception's class, given its ``CLASSES`` metadata.

    That metadata lists the class and then its bases. For example, the result for ``"shop:SoldOut
    builtins:Exception"`` is ``"SoldOut"``.
    """
    return classes.partition(" ")[0].partition(":")[2]

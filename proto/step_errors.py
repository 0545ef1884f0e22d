"""The metadata in which a step's final failure describes the exception behind it.

Only the step's own entry has it. The SDK removes it before the handler sees the error, so that
callers never receive a traceback.
"""

CLASSES = "perdure-step-classes"
"""The exception's class and its bases, each as ``module:qualname``, separated by spaces."""
MESSAGE = "perdure-step-message"
LOCATION = "perdure-step-location"
TRACEBACK = "perdure-step-traceback"


def class_name(classes: str) -> str:
    """Returns the exception's class, without its module, from the value of ``CLASSES``."""
    return classes.partition(" ")[0].partition(":")[2]

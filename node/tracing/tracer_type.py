"""Lets annotations refer to the ``Tracer`` class without importing its implementation.

Most nodes have tracing disabled, and never need to load the tracer.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from perdure.node.tracing.tracer import Tracer as Tracer
else:
    Tracer = Any

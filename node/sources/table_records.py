"""The records of a subscription that serves a whole outbox table.

Their IDs have the form ``Service/handler/<row>``, so a record still has its handler when parked.
"""

from msgspec.structs import replace

from perdure.node.registry.catalogue import Catalogue
from perdure.node.sources.calls import Callee, find_callee
from perdure.node.sources.interface import SourceRecord


def with_handler(record: SourceRecord, name: str) -> SourceRecord:
    """Addresses a record to the handler called ``name``, which has the form ``Service/handler``."""
    return replace(record, id=f"{name}/{record.id}")


def find_record_callee(catalogue: Catalogue, record_id: str) -> Callee:
    """Returns the handler that a record is addressed to.

    Raises:
        ValueError: The handler is unregistered, built in or private.
    """
    service, handler, _ = record_id.split("/", 2)
    callee = find_callee(catalogue, service, handler)
    if callee is None:
        raise ValueError(f"the handler {service}/{handler} isn't registered")
    if callee.route.is_builtin:
        raise ValueError(f"{service}/{handler} is built in: an outbox may not call it")
    if not callee.route.effective.public:
        raise ValueError(f"{service}/{handler} is private: only handlers may call it")
    return callee

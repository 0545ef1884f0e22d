"""Resolves the partition and table keys under which an object is stored.

Each scope is a separate namespace, so the same service and key can identify several objects.
"""

import msgspec

from perdure.admin.api.http import parameters
from perdure.admin.api.http.requests import Request
from perdure.core.errors import BadRequest
from perdure.core.hashing import key_partition_key
from perdure.engine.pools.scopes import ScopeError, check_scope
from perdure.engine.tables.invocations import FlowControl, Spec, filed_service
from perdure.engine.tables.keys import object_group

SCOPE = parameters.text("scope", "The object's scope, if it was called in one.")


class ObjectLocation(msgspec.Struct, frozen=True):
    """Where an object is stored: its partition key, and the key prefix (``group``) of its rows."""

    scope: str
    partition_key: int
    # The service name used in stored rows, which includes the scope.
    filed_as: str
    group: bytes

    def has(self, spec: Spec) -> bool:
        """Returns whether the invocation described by ``spec`` is in the same scope as this object.

        The caller must already have checked that the service and key match.
        """
        return (spec.flow.scope if spec.flow is not None else "") == self.scope


def location_of(request: Request) -> ObjectLocation:
    """Returns the location of the object that a request refers to.

    Raises:
        BadRequest: The scope is invalid.
    """
    service, key = request.parameters["service"], request.parameters["key"]
    scope = scope_of(request)
    if scope is None:
        return ObjectLocation("", key_partition_key(key), service, object_group(service, key))
    filed_as = filed_service(service, FlowControl(scope))
    return ObjectLocation(scope, key_partition_key(scope), filed_as, object_group(filed_as, key))


def scope_of(request: Request) -> str | None:
    """Returns the request's ``scope`` parameter, if any.

    Raises:
        BadRequest: The scope is invalid.
    """
    scope = request.get(SCOPE)
    if scope is not None:
        try:
            check_scope(scope)
        except ScopeError as error:
            raise BadRequest(str(error)) from error
    return scope

"""Maps Python class names to published OpenAPI schema names, where the two differ.

msgspec names a schema after its class, and generated clients name their types after the schemas.
When you rename a class that appears in the document, add a row here to keep its published name.
"""

from typing import Any

from perdure.admin.api.http.json_types import Json

REFERENCE_PREFIX = "#/components/schemas/"

_PUBLISHED_NAMES = {
    # These were published when two classes had the same name, so they contain a module path.
    "AwaitedResult": "perdure.admin.api.invocation_json.Awaited",
    "AwaitedStep": "perdure.admin.api.awaited.Awaited",
    "DeploymentUsage": "perdure.admin.api.overview.DeploymentUses",
    "DeploymentUses": "perdure.admin.api.deployment_removal.DeploymentUses",
    # These classes were renamed.
    "AuthMode": "Door",
    "AuthModeChange": "DoorChange",
    "AuthStatus": "Doors",
    "CoalescingList": "GatheringList",
    "CoalescingSettings": "GatherSettings",
    "ConnectedWorker": "ConnectedProcess",
    "ExternalLink": "OutwardLink",
    "GrantedPermissions": "Rights",
    "KeyRotation": "Roll",
    "ListedCoalescing": "ListedGathering",
    "MetadataMemberStatus": "Place",
    "Permission": "Right",
    "PortAuthStatus": "DoorStatus",
    "QueuePosition": "PoolPlace",
    "RejectedRecord": "Refused",
    "RuleMatch": "RuleFit",
    "SettingWarning": "Remark",
    "SnapshotStarted": "Taking",
    "SourcePartitionDetail": "PartOfSource",
    "UnauthenticatedCaller": "Stranger",
    "WaitingSourcePartition": "WaitingPart",
}


def published_title(class_name: str) -> str:
    """Returns the title of a class's schema: its published name, without a module path."""
    return _PUBLISHED_NAMES.get(class_name, class_name).rpartition(".")[2]


def with_published_names(document: Json) -> Json:
    """Returns a copy of an OpenAPI document with each schema renamed to its published name."""
    renamed: Json = _rename_references(document)
    renamed["components"]["schemas"] = {
        _PUBLISHED_NAMES.get(name, name): {**schema, "title": published_title(name)}
        for name, schema in renamed["components"]["schemas"].items()
    }
    return renamed


def _rename_references(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _rename_references(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_rename_references(item) for item in value]
    if isinstance(value, str) and value.startswith(REFERENCE_PREFIX):
        name = value.removeprefix(REFERENCE_PREFIX)
        return REFERENCE_PREFIX + _PUBLISHED_NAMES.get(name, name)
    return value

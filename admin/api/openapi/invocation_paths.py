"""The attach, output and status operations that every service's OpenAPI document includes.

Each operation identifies the invocation either by an ID in the path, or by a target in the body.
"""

from typing import Any

Document = dict[str, Any]

_TEXT: Document = {"type": "string"}


def invocation_paths(taken: set[str]) -> Document:
    """Returns the OpenAPI path items for the attach, output and status operations.

    ``taken`` has the operation IDs that the service's handlers already use. If an ID would collide
    with one of them, underscores are appended to it.
    """
    paths: Document = {}
    for verb, (name, summary, success) in _OPERATIONS.items():
        responses: Document = {
            "200": success,
            "404": {"$ref": "#/components/responses/InvocationNotFoundError"},
            "default": {"$ref": "#/components/responses/GenericError"},
        }
        if verb == "output":
            responses["470"] = {"$ref": "#/components/responses/InvocationNotReadyError"}
        paths[f"/restate/{verb}/{{invocationId}}"] = {
            "get": {
                "operationId": _unlike(taken, name),
                "summary": summary,
                "parameters": [{"$ref": "#/components/parameters/invocationId"}],
                "responses": responses,
            }
        }
        target = {"$ref": "#/components/schemas/RestateInvocationTarget"}
        paths[f"/restate/{verb}"] = {
            "post": {
                "operationId": _unlike(taken, f"{name}ByTarget"),
                "summary": summary,
                "requestBody": {
                    "required": True,
                    "content": {"application/json": {"schema": target}},
                },
                "responses": responses,
            }
        }
    return paths


def _unlike(taken: set[str], name: str) -> str:
    while name in taken:
        name += "_"
    return name


def _target(kind: str, required: str, optional: str = "") -> Document:
    names = required.split()
    fields: Document = dict.fromkeys((*names, *optional.split()), _TEXT)
    return {
        "type": "object",
        "required": ["target", *names],
        "properties": {"target": {"type": "string", "enum": [kind]}, **fields},
    }


_RESULT: Document = {"description": "The result, as the handler returned it."}
_STATUS: Document = {
    "description": "The invocation's status.",
    "content": {
        "application/json": {"schema": {"$ref": "#/components/schemas/RestateInvocationStatus"}}
    },
}
_OPERATIONS: dict[str, tuple[str, str, Document]] = {
    "attach": ("attachInvocation", "Wait for the result of an invocation.", _RESULT),
    "output": ("getInvocationOutput", "Get the result of a completed invocation.", _RESULT),
    "status": ("getInvocationStatus", "Get the status of an invocation.", _STATUS),
}
INVOCATION_ID: Document = {
    "name": "invocationId",
    "in": "path",
    "required": True,
    "schema": _TEXT,
}
INVOCATION_SCHEMAS: Document = {
    "RestateInvocationTarget": {
        "oneOf": [
            _target("invocation", "invocationId"),
            _target("workflow", "workflowName workflowKey"),
            _target("idempotentInvocation", "service handler idempotencyKey", "key"),
        ]
    },
    "RestateInvocationStatus": {
        "type": "object",
        "required": ["stage"],
        "properties": {
            "stage": {"type": "string", "enum": ["created", "started", "completed"]},
            "error": {
                "type": "object",
                "description": "The failure that the invocation completed with.",
                "required": ["code", "message"],
                "properties": {
                    "code": {"type": "integer"},
                    "message": _TEXT,
                    "stacktrace": _TEXT,
                    "metadata": {"type": "object", "additionalProperties": _TEXT},
                },
            },
        },
    },
}

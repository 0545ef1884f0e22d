"""A stateful MCP server on stdio. It uses no library, so that it starts in milliseconds."""

import json
import sys

SCHEMA = {"type": "object", "properties": {"item": {"type": "string"}}, "required": ["item"]}


def respond(method, parameters, basket):
    match method:
        case "initialize":
            server = {"serverInfo": {"name": "basket", "version": "1"}}
            version = {"protocolVersion": parameters["protocolVersion"]}
            return {"result": server | version | {"capabilities": {"tools": {}}}}
        case "tools/list":
            return {"result": {"tools": [{"name": "add", "inputSchema": SCHEMA}]}}
        case "tools/call":
            item = parameters["arguments"]["item"]
            if item == "last straw" and basket:
                sys.exit(1)
            basket.append(item)
            return {"result": {"content": [{"type": "text", "text": ", ".join(basket)}]}}
    return {"error": {"code": -32601, "message": "Method not found"}}


if __name__ == "__main__":
    items = []
    for request in map(json.loads, sys.stdin):
        if "id" in request:
            response = respond(request["method"], request.get("params"), items)
            print(json.dumps({"jsonrpc": "2.0", "id": request["id"]} | response), flush=True)

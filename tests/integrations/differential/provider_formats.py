"""The wire formats of the model APIs that ``Provider`` serves.

Each format reads a request's conversation as ``(role, text)`` pairs, where the model's role is
``model`` and a tool result's is ``tool``. It writes a ``Reply`` either whole or as a stream.
"""

import json
from typing import NamedTuple

_CHUNK_LENGTH = 8


class Reply(NamedTuple):
    id: str
    text: str
    calls: list
    """The ID, name and JSON arguments of each tool call."""
    is_truncated: bool
    fields: dict

    @classmethod
    def create(cls, reply_id, text, calls, turn):
        def cut(whole):
            return whole[: len(whole) // 2] if "truncated" in turn else whole

        calls = [
            (f"call_{reply_id}_{index}", name, cut(json.dumps(arguments)))
            for index, (name, arguments) in enumerate(calls)
        ]
        text = "" if calls else cut(text)
        return cls(reply_id, text, calls, "truncated" in turn, turn.get("fields", {}))

    def parse(self, arguments):
        return {} if self.is_truncated else json.loads(arguments)


def find_format(path):
    endpoint = path.partition("?")[0].rpartition("/")[2]
    formats = {"completions": ChatCompletions, "responses": Responses, "messages": Anthropic}
    return Gemini() if ":" in endpoint else formats[endpoint]()


class ChatCompletions:
    def read(self, body):
        return [(_role(each), _text(each.get("content"))) for each in body["messages"]]

    def find_output_tool(self, body):
        if body.get("tools") and "response_format" not in body:
            return body["tools"][-1]["function"]["name"]
        return None

    def write(self, body, reply):
        message = {"role": "assistant", "content": reply.text or None}
        if reply.calls:
            message["tool_calls"] = self._calls(reply)
        return {
            "id": f"chat_{reply.id}",
            "object": "chat.completion",
            "created": 1,
            "model": body["model"],
            "choices": [{"index": 0, "message": message, "finish_reason": self._reason(reply)}],
            "usage": {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15},
        } | reply.fields

    def stream(self, body, reply):
        whole = self.write(body, reply) | {"object": "chat.completion.chunk"}
        deltas = [{"role": "assistant"}, *({"content": each} for each in _split(reply.text))]
        deltas += [
            {"tool_calls": [each | {"index": n}]} for n, each in enumerate(self._calls(reply))
        ]
        choices = [{"index": 0, "delta": each, "finish_reason": None} for each in deltas]
        last = {"index": 0, "delta": {}, "finish_reason": self._reason(reply)}
        return [
            *(whole | {"choices": [each], "usage": None} for each in choices),
            whole | {"choices": [last]},
        ]

    def _calls(self, reply):
        return [
            {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}
            for call_id, name, arguments in reply.calls
        ]

    def _reason(self, reply):
        return "length" if reply.is_truncated else "tool_calls" if reply.calls else "stop"


class Responses:
    def read(self, body):
        items = body["input"]
        for item in [{"role": "user", "content": items}] if isinstance(items, str) else items:
            if "output" in item:
                yield "tool", _text(item["output"])
            else:
                yield _role(item), _text(item.get("content"))

    def find_output_tool(self, body):
        if body.get("tools") and "format" not in body.get("text", {}):
            return body["tools"][-1]["name"]
        return None

    def write(self, body, reply):
        status = "incomplete" if reply.is_truncated else "completed"
        content = [{"type": "output_text", "text": reply.text, "annotations": []}]
        output = [
            {
                "type": "function_call",
                "id": f"fc_{call_id}",
                "call_id": call_id,
                "name": name,
                "arguments": arguments,
            }
            for call_id, name, arguments in reply.calls
        ] or [{"type": "message", "id": f"msg_{reply.id}", "role": "assistant", "content": content}]
        return {
            "id": f"resp_{reply.id}",
            "object": "response",
            "created_at": 1,
            "model": body["model"],
            "status": status,
            "incomplete_details": {"reason": "max_output_tokens"} if reply.is_truncated else None,
            "output": [each | {"status": status} for each in output],
            "parallel_tool_calls": True,
            "tool_choice": "auto",
            "tools": [],
            "usage": {
                "input_tokens": 10,
                "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
                "output_tokens": 5,
                "output_tokens_details": {"reasoning_tokens": 0},
                "total_tokens": 15,
            },
        } | reply.fields

    def stream(self, body, reply):
        whole = self.write(body, reply)
        empty = {"output": [], "status": "in_progress", "usage": None, "incomplete_details": None}
        events = [("created", {"response": whole | empty})]
        for index, item in enumerate(whole["output"]):
            position = {"output_index": index, "item_id": item["id"]}
            events += [(name, fields | position) for name, fields in self._stream_item(item)]
        events.append((whole["status"], {"response": whole}))
        return [
            {"type": f"response.{name}", "sequence_number": number} | fields
            for number, (name, fields) in enumerate(events)
        ]

    def _stream_item(self, item):
        if item["type"] == "function_call":
            yield "output_item.added", {"item": item | {"arguments": ""}}
            yield "function_call_arguments.delta", {"delta": item["arguments"]}
        elif item["type"] == "message":
            part, position = item["content"][0], {"content_index": 0}
            yield "output_item.added", {"item": item | {"content": []}}
            yield "content_part.added", position | {"part": part | {"text": ""}}
            for chunk in _split(part.get("text", "")):
                yield "output_text.delta", position | {"delta": chunk, "logprobs": []}
            yield "content_part.done", position | {"part": part}
        else:
            yield "output_item.added", {"item": item}
        yield "output_item.done", {"item": item}


class Anthropic:
    def read(self, body):
        for message in body["messages"]:
            content = message["content"]
            for block in [{"text": content}] if isinstance(content, str) else content:
                if block.get("type") == "tool_result":
                    yield "tool", _text(block.get("content"))
                else:
                    yield _role(message), block.get("text", "")

    def find_output_tool(self, body):
        if body.get("tools") and "format" not in body.get("output_config", {}):
            return body["tools"][-1]["name"]
        return None

    def write(self, body, reply):
        content = [
            {"type": "tool_use", "id": call_id, "name": name, "input": reply.parse(arguments)}
            for call_id, name, arguments in reply.calls
        ]
        reason = "max_tokens" if reply.is_truncated else "tool_use" if content else "end_turn"
        return {
            "id": f"msg_{reply.id}",
            "type": "message",
            "role": "assistant",
            "model": body["model"],
            "content": content or [{"type": "text", "text": reply.text}],
            "stop_reason": reason,
            "stop_sequence": None,
            "usage": {"input_tokens": 10, "output_tokens": 5},
        } | reply.fields

    def stream(self, body, reply):
        whole = self.write(body, reply)
        events = [
            {"type": "message_start", "message": whole | {"content": [], "stop_reason": None}}
        ]
        for index, block in enumerate(whole["content"]):
            events += [each | {"index": index} for each in self._stream_block(block)]
        delta = {"stop_reason": whole["stop_reason"], "stop_sequence": None}
        events.append({"type": "message_delta", "delta": delta, "usage": whole["usage"]})
        return [*events, {"type": "message_stop"}]

    def _stream_block(self, block):
        empty, deltas = {}, []
        if block["type"] == "tool_use":
            empty = {"input": {}}
            deltas = [{"type": "input_json_delta", "partial_json": json.dumps(block["input"])}]
        elif block["type"] == "text":
            empty = {"text": ""}
            deltas = [{"type": "text_delta", "text": each} for each in _split(block["text"])]
        yield {"type": "content_block_start", "content_block": block | empty}
        yield from ({"type": "content_block_delta", "delta": each} for each in deltas)
        yield {"type": "content_block_stop"}


class Gemini:
    def read(self, body):
        for message in body["contents"]:
            for part in message["parts"]:
                if "functionResponse" in part:
                    yield "tool", json.dumps(part["functionResponse"]["response"])
                else:
                    yield message["role"], part.get("text", "")

    def find_output_tool(self, body):
        if body.get("tools") and "responseMimeType" not in body.get("generationConfig", {}):
            return body["tools"][-1]["functionDeclarations"][-1]["name"]
        return None

    def write(self, body, reply):
        parts = [
            {"functionCall": {"name": name, "args": reply.parse(arguments)}}
            for _, name, arguments in reply.calls
        ]
        content = {"role": "model", "parts": parts or [{"text": reply.text}]}
        reason = "MAX_TOKENS" if reply.is_truncated else "STOP"
        return {
            "candidates": [{"content": content, "finishReason": reason}],
            "usageMetadata": {
                "promptTokenCount": 10,
                "candidatesTokenCount": 5,
                "totalTokenCount": 15,
            },
        } | reply.fields

    def stream(self, body, reply):
        *chunks, last = _split(reply.text) or [""]
        contents = [{"role": "model", "parts": [{"text": each}]} for each in chunks]
        events = [{"candidates": [{"content": each}]} for each in contents]
        return [*events, self.write(body, reply._replace(text=last))]


def _role(message):
    return message.get("role", "model").replace("assistant", "model")


def _text(content):
    if isinstance(content, str):
        return content
    return "".join(part.get("text", "") for part in content or [])


def _split(text):
    return [text[start : start + _CHUNK_LENGTH] for start in range(0, len(text), _CHUNK_LENGTH)]

"""Converts /v1/messages and /v1/responses requests to chat requests, following vLLM's rules.

Only fields that reach the chat template are converted. Media parts are left unchanged for media.py.
Content without a chat equivalent becomes text, so that it still counts toward the prompt's length.
Malformed requests are tolerated, because the engine validates them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

from kvstore.conductor.media import Medium, pieces_of, text_of

Body = dict[str, Any]
# vLLM drops system prompt text that starts with this string, as it differs in every request.
_BILLING: Final = "x-anthropic-billing-header"
_FUNCTION_FIELDS: Final = ("name", "description", "parameters", "strict", "defer_loading")


def _object(value: Any) -> Body:
    return value if isinstance(value, dict) else {}


def _objects(value: Any) -> list[Body]:
    """Converts `value` to a list of dicts. A string becomes {"type": "text", "text": ...}."""
    items = value if isinstance(value, list) else [] if value is None else [value]
    return [each if isinstance(each, dict) else {"type": "text", "text": each} for each in items]


def _has_medium(content: Any) -> bool:
    return any(isinstance(piece, Medium) for piece in pieces_of(content))


def _text(content: Any) -> str:
    return text_of(pieces_of(content))


def _content(content: Any) -> Any:
    """Returns chat message content: a string for one text part, or a list for several.

    Several parts are not joined here, because each chat template joins them differently.
    """
    if _has_medium(content):
        return content
    texts = [_text(part) for part in _objects(content)]
    return [{"type": "text", "text": each} for each in texts] if len(texts) > 1 else "".join(texts)


def _tool(fields: Body) -> Body:
    return {"type": "function", "function": {n: fields[n] for n in _FUNCTION_FIELDS if n in fields}}


def _call(call_id: Any, name: Any, arguments: Any) -> Body:
    return {"id": call_id, "type": "function", "function": {"name": name, "arguments": arguments}}


def _chat(body: Body, messages: list[Body], **more: Any) -> Body:
    more["chat_template_kwargs"] = body.get("chat_template_kwargs")
    given = {name: value for name, value in more.items() if value}
    return {"model": body.get("model"), "messages": messages, **given}


def chat_of_messages(body: Body) -> Body:
    """Converts a /v1/messages request to the /v1/chat/completions request with the same prompt."""
    turns = [{"role": "system", "content": body.get("system")}, *_objects(body.get("messages"))]
    output, thinking = _object(body.get("output_config")), _object(body.get("thinking"))
    schema = _object(output.get("format")).get("schema")
    named_schema = {"name": "json_schema", "schema": schema}
    return _chat(
        body,
        [message for turn in turns for message in _messages_of_turn(turn)],
        tools=[
            _tool(t | {"parameters": t.get("input_schema")}) for t in _objects(body.get("tools"))
        ],
        response_format=schema and {"type": "json_schema", "json_schema": named_schema},
        reasoning_effort="none" if thinking.get("type") == "disabled" else output.get("effort"),
    )


def _messages_of_turn(turn: Body) -> Iterator[Body]:
    """Converts an Anthropic message to OpenAI format. Each tool result becomes its own message."""
    role, blocks = turn.get("role", "user"), _objects(turn.get("content"))
    if role == "system":
        if text := "".join(each for each in map(_text, blocks) if not each.startswith(_BILLING)):
            yield {"role": role, "content": text}
        return
    message: Body = {}
    spoken = []
    for block in blocks:
        kind = block.get("type")
        if kind == "tool_result":
            result = block.get("content")
            content = result if _has_medium(result) else _text(result)
            yield {"role": "tool", "tool_call_id": block.get("tool_use_id"), "content": content}
        elif kind == "tool_use":
            call = _call(block.get("id"), block.get("name"), json.dumps(block.get("input") or {}))
            message.setdefault("tool_calls", []).append(call)
        elif kind == "thinking":
            message["reasoning"] = message.get("reasoning", "") + _text(block.get("thinking"))
        elif kind != "redacted_thinking" and block.get("text") != "":
            spoken.append(block)
    if spoken or turn.get("content") == "":
        message["content"] = _content(spoken)
    if message:
        yield {"role": role, **message}


def chat_of_responses(body: Body) -> Body:
    """Converts a /v1/responses request to the /v1/chat/completions request with the same prompt.

    The reasoning, text and tool calls of one assistant turn are merged into one message.
    `text.format` is dropped, because it does not reach the chat template.
    """
    system = body.get("instructions")
    messages: list[Body] = [{"role": "system", "content": _content(system)}] if system else []
    for message in map(_message_of_item, _objects(body.get("input"))):
        last = messages[-1] if messages else {}
        goes_on = last.get("role") == message["role"] == "assistant"
        if goes_on and "tool_calls" in message:
            last.setdefault("tool_calls", []).extend(message["tool_calls"])
        elif goes_on and last.keys() & message.keys() == {"role"}:
            last |= message
        else:
            messages.append(message)
    effort = _object(body.get("reasoning")).get("effort")
    return _chat(body, messages, tools=list(_functions(body.get("tools"))), reasoning_effort=effort)


def _qualified(namespace: Any, name: Any) -> Any:
    return f"{namespace}__{name}" if namespace else name


def _functions(tools: Any, namespace: Any = None) -> Iterator[Body]:
    """Yields the tools that the client executes, in the format of /v1/chat/completions.

    Tools that the server executes are skipped, because they never appear in the prompt.
    """
    for tool in _objects(tools):
        kind, name = tool.get("type"), _qualified(namespace, tool.get("name"))
        if kind == "namespace":
            yield from _functions(tool.get("tools"), name)
        elif kind in ("function", "custom") or tool.get("execution") == "client":
            yield _tool({"parameters": tool.get("format")} | tool | {"name": name or kind})


def _message_of_item(item: Body) -> Body:
    kind = item.get("type")
    if kind in ("function_call", "custom_tool_call"):
        free_form = json.dumps({"input": item.get("input")}, ensure_ascii=False)
        name = _qualified(item.get("namespace"), item.get("name"))
        call = _call(item.get("call_id"), name, item.get("arguments", free_form))
        return {"role": "assistant", "tool_calls": [call]}
    if kind in ("function_call_output", "custom_tool_call_output"):
        output = _content(item.get("output"))
        return {"role": "tool", "tool_call_id": item.get("call_id"), "content": output}
    if kind == "reasoning":
        thoughts = _objects(item.get("content") or item.get("summary"))
        return {"role": "assistant", "reasoning": _text(thoughts[:1])}
    if "role" not in item:
        return {"role": "user", "content": _content(item)}
    # vLLM puts only the first part of an assistant message into the prompt, so do the same here.
    parts = _objects(item.get("content"))
    return {
        "role": item["role"],
        "content": _content(parts[: 1 if item["role"] == "assistant" else None]),
    }

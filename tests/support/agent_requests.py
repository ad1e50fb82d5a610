"""Defines sample agent requests for each API dialect, with tool calls and a response format."""

SCHEMA = {"type": "object", "properties": {"path": {"type": "string", "description": "in-schema"}}}
FORMAT = {"type": "object", "properties": {"in-format": {"type": "string"}}}
TOOL = {"name": "read", "description": "in-tool"}
CALL = {"name": "read", "arguments": '{"path": "in-call"}'}


def texts(kind, *said):
    return [{"type": kind, "text": each} for each in said]


REQUESTS = {
    "/v1/chat/completions": {
        "max_tokens": 1,
        "tools": [{"type": "function", "function": TOOL | {"parameters": SCHEMA}}],
        "response_format": {"type": "json_schema", "json_schema": {"name": "a", "schema": FORMAT}},
        "messages": [
            {"role": "user", "content": "What has changed?"},
            {
                "role": "assistant",
                "tool_calls": [{"id": "a", "type": "function", "function": CALL}],
            },
            {"role": "tool", "tool_call_id": "a", "content": "in-result"},
        ],
    },
    "/v1/messages": {
        "max_tokens": 1,
        "system": texts("text", "x-anthropic-billing-header: 7", "Be brief.", "Be right."),
        "tools": [TOOL | {"input_schema": SCHEMA, "cache_control": {"type": "ephemeral"}}],
        "output_config": {"effort": "low", "format": {"type": "json_schema", "schema": FORMAT}},
        "messages": [
            {"role": "user", "content": texts("text", "What has", "changed?")},
            {
                "role": "assistant",
                "content": [
                    {"type": "thinking", "thinking": "I must look.", "signature": "x"},
                    *texts("text", "Let me see."),
                    {"type": "tool_use", "id": "a", "name": "read", "input": {"path": "in-call"}},
                    {"type": "tool_use", "id": "b", "name": "read", "input": {"path": "é"}},
                ],
            },
            {
                "role": "user",
                "content": [
                    {"type": "tool_result", "tool_use_id": "a", "content": "in-result"},
                    {"type": "tool_result", "tool_use_id": "b", "content": texts("text", "1", "2")},
                    *texts("text", "Go on."),
                ],
            },
        ],
    },
    "/v1/responses": {
        "max_output_tokens": 1,
        "instructions": "Be brief.",
        "reasoning": {"effort": "low"},
        "tools": [
            TOOL | {"type": "function", "parameters": SCHEMA, "strict": False},
            TOOL | {"type": "namespace", "name": "git", "tools": [TOOL | {"type": "function"}]},
        ],
        "input": [
            {"role": "user", "content": texts("input_text", "What has", "changed?")},
            {"type": "reasoning", "id": "r", "summary": texts("summary_text", "I must look.")},
            {"role": "assistant", "content": "Let me see."},
            {"type": "function_call", "call_id": "a", **CALL},
            {"type": "function_call", "call_id": "b", "namespace": "git", **CALL},
            {"type": "function_call_output", "call_id": "a", "output": "in-result"},
            {"type": "function_call_output", "call_id": "b", "output": texts("input_text", "1")},
        ],
    },
}

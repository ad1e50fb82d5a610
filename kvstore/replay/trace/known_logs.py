"""Describes the logs that servers and gateways write, in the terms of --field and --where.

A field that the reader does not know, such as `lora_path`, is named so that it causes a warning.
"""

from __future__ import annotations

from typing import Final

from kvstore.replay.trace.layouts import Condition, Layout

KNOWN_LOGS: Final = (
    Layout(
        name="SGLang's request log",
        signs=(("event",), ("rid",), ("obj", "obj.rid")),
        # SGLang logs each request again when it has finished.
        where=(Condition("event", ("request.received",)),),
        counts_apart=True,
        fields={
            "prompt": ("obj.input_ids", "obj.text"),
            "timestamp": ("timestamp",),
            "cache_salt": ("obj.cache_salt", "obj.extra_key"),
            "prompt_tokens": ("out.meta_info.prompt_tokens",),
            "output_tokens": ("out.meta_info.completion_tokens",),
            **{
                of: (f"obj.{of}",) for of in ("lora_path", "image_data", "audio_data", "video_data")
            },
        },
    ),
    Layout(
        name="Dynamo's request trace",
        signs=(("schema",), ("event_type",), ("event_time_unix_ms",)),
        where=(Condition("event_type", ("request_end",)),),
        fields={
            "rows": ("event",),
            "hash_ids": ("request.replay.input_sequence_hashes",),
            "input_length": ("request.replay.input_length",),
            "block_size": ("request.replay.trace_block_size",),
            "timestamp": ("request.request_received_ms", "event_time_unix_ms"),
            "output_tokens": ("request.output_tokens",),
            "model": ("request.model",),
        },
    ),
    Layout(
        name="LiteLLM's payloads",
        signs=(("call_type",), ("startTime",)),
        where=(
            Condition("call_type", ("embedding", "aembedding"), is_negated=True),
            # No engine sees a request that LiteLLM answers from its own cache.
            Condition("cache_hit", ("true",), is_negated=True),
        ),
        fields={
            "prompt": ("messages", "proxy_server_request.messages"),
            "system": ("proxy_server_request.system",),
            "tools": ("model_parameters.tools", "proxy_server_request.tools"),
            "timestamp": ("startTime",),
            "output_tokens": ("completion_tokens",),
        },
    ),
    Layout(
        name="OpenTelemetry's spans",
        signs=(("attributes.gen_ai.input.messages", "attributes.gen_ai.operation.name"),),
        where=(
            # The span of an agent or a tool may repeat the messages of the model's span.
            Condition(
                "attributes.gen_ai.operation.name",
                ("invoke_agent", "invoke_workflow", "execute_tool", "embeddings"),
                is_negated=True,
            ),
        ),
        fields={
            "rows": ("resourceSpans.*.scopeSpans.*.spans",),
            "prompt": ("attributes.gen_ai.input.messages",),
            "system": ("attributes.gen_ai.system_instructions",),
            "tools": ("attributes.gen_ai.tool.definitions",),
            "timestamp": ("start_time", "startTimeUnixNano"),
            "prompt_tokens": ("attributes.gen_ai.usage.input_tokens",),
            "output_tokens": ("attributes.gen_ai.usage.output_tokens",),
            "model": ("attributes.gen_ai.request.model",),
        },
    ),
)

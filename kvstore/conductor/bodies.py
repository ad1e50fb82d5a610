"""Parses and rewrites the JSON bodies of engine requests and responses, without any I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from kvstore.conductor.dialects import chat_of_messages, chat_of_responses
from kvstore.conductor.media import Piece, cut_at_media, pieces_of
from kvstore.conductor.routes import MESSAGES, RESPONSES

TOKENIZED: Final = (  # These request fields affect the result of /tokenize.
    *("model", "prompt", "messages", "tools", "chat_template", "chat_template_kwargs"),
    *("add_generation_prompt", "continue_final_message", "add_special_tokens"),
    *("mm_processor_kwargs", "response_format", "tool_choice"),
)
DIALECTS: Final = {MESSAGES: chat_of_messages, RESPONSES: chat_of_responses}
# vLLM passes these request fields on to the chat template.
TEMPLATED: Final = ("documents", "reasoning_effort")
_GENERATED: Final = re.compile(rb'"(?:completion|output)_tokens":\s*(\d{1,9})')
_RESPONSE: Final = re.compile(rb'"id":\s*"([\w-]{1,200})"')
_STATUS_EVENT: Final = re.compile(rb"event: response\.(?:created|queued|in_progress)\n[^\n]*\n\n")
_BACKGROUND: Final = re.compile(rb'"background":\s*true')
_ERROR: Final = re.compile(rb'(?:event: error\n)?data: (\{(?:"type": ?"error", ?)?"error".*)')
_ERROR_TYPES: Final = {
    "internal_error": 500,
    "api_error": 500,
    "overloaded_error": 503,
    "rate_limit_error": 429,
}
_FORM_MODEL: Final = re.compile(
    rb'; name="model"\r\n(?:[^\r]{1,200}\r\n){0,4}\r\n([^\r]{1,1000})\r\n'
)
Body = dict[str, Any]


def to_tokenize(path: str, body: Body) -> tuple[Body, list[Piece]]:
    """Splits a prompt at its first image or other media item.

    Returns a /tokenize request for the text before that item, and a list of the remaining text and
    media. For a batch of prompts, only the first prompt is used.
    """
    if path in DIALECTS:
        body = DIALECTS[path](body)
    asked: Body = {name: body[name] for name in TOKENIZED if name in body}
    suffix: list[Piece] = []
    if isinstance(asked.get("messages"), list):
        asked["messages"], suffix = cut_at_media(asked["messages"])
    elif body.get("prompt_embeds"):
        suffix = list(pieces_of({"prompt_embeds": body["prompt_embeds"]}))
    prompt = body.get("prompt")
    if isinstance(prompt, list) and prompt and isinstance(prompt[0], list | str):
        asked["prompt"] = prompt[0]
    more = {name: body[name] for name in TEMPLATED if body.get(name) is not None}
    given = body.get("chat_template_kwargs") or {}
    if more and isinstance(given, dict):
        if "reasoning_effort" in more and "enable_thinking" not in given:
            more["enable_thinking"] = more["reasoning_effort"] != "none"
        asked["chat_template_kwargs"] = given | more
    return asked, suffix


def untokenized(asked: Body) -> list[Piece]:
    """Returns the prompt's text. It is used to estimate the token count if /tokenize fails."""
    schemas = [json.dumps(asked[name]) for name in ("tools", "response_format") if asked.get(name)]
    return [*schemas, *pieces_of(asked.get("prompt") or asked.get("messages"))]


def can_split(body: Body) -> bool:
    """Returns whether a request's prefill and decode may run on different engines.

    These features need a single engine: prompt batches, echo, prompt logprobs, beam search,
    `background`, `previous_response_id`, and `kv_transfer_params` set by the client.
    """
    prompt = body.get("prompt")
    several = isinstance(prompt, list) and len(prompt) > 1 and isinstance(prompt[0], list | str)
    own = ("kv_transfer_params", "echo", "background", "previous_response_id", "use_beam_search")
    return not (several or any(map(body.get, own)) or body.get("prompt_logprobs") is not None)


def kept_span(body: Body, tokens: int, tokens_max: int | None) -> slice:
    """Returns the slice of a prompt's tokens that remains after the requested truncation.

    `tokens` is the prompt's length, and `tokens_max` is the model's context length, if known.
    """
    kept = -1 if body.get("truncation") == "auto" else body.get("truncate_prompt_tokens")
    if kept == -1 and tokens_max is not None:
        kept = tokens_max - (answer_tokens(body) or 0)
    if type(kept) is not int or kept < 1:
        return slice(tokens)
    right = body.get("truncation_side") == "right"
    return slice(kept) if right else slice(max(0, tokens - kept), tokens)


def answer_tokens(body: Body) -> int | None:
    """Returns the request's limit on output tokens, or None if it sets no limit."""
    given = (
        body.get(name) for name in ("max_completion_tokens", "max_tokens", "max_output_tokens")
    )
    return next((max(0, min(each, 1 << 31)) for each in given if type(each) is int), None)


def may_fit(body: Body, tokens: int, tokens_max: int | None) -> bool:
    """Returns whether the request's `max_tokens` is positive and fits in the model's context.

    A prefill engine would not notice a bad value, because it is always sent `max_tokens=1`.
    """
    wanted = answer_tokens(body)
    return wanted is None or (wanted > 0 and (tokens_max is None or tokens + wanted <= tokens_max))


def for_prefill(path: str, body: Body, node: str) -> bytes:
    """Builds the request for the prefill engine, with the output limited to one token.

    `node` is the store node that should receive the KV, or "" for no preference.
    """
    dropped = ("stream_options", "min_tokens", "max_completion_tokens", "n", "best_of")
    asked = {name: value for name, value in body.items() if name not in dropped}
    asked |= {"max_output_tokens": 1, "store": False} if path == RESPONSES else {"max_tokens": 1}
    # An engine may have several KV connectors. Sending "kvstore_node", even empty, selects kvstore.
    params = {"do_remote_decode": True, "do_remote_prefill": False, "kvstore_node": node}
    return json.dumps(asked | {"stream": False, "kv_transfer_params": params}).encode()


def object_of(answer: bytes) -> Body:
    """Parses an engine's response body. Returns an empty dict if it is not a JSON object."""
    try:
        found = json.loads(answer)
    except ValueError:
        return {}
    return found if isinstance(found, dict) else {}


def why_useless(params: Body | None, readable: Sequence[bytes]) -> str:
    """Checks that the decode engine can load the prefilled KV. Returns the problem, or "".

    `params` is the prefill engine's `kv_transfer_params`. `readable` lists the decode engine's
    namespaces, if they are known.
    """
    if params is None:
        return "does it have the kvstore connector?"
    # The field "remote_block_ids" shows that another connector, such as NIXL, transfers the KV.
    if "remote_block_ids" in params:
        return ""
    if trouble := params.get("kvstore_trouble"):
        return str(trouble)[:200]
    names = [namespace.hex() for namespace in readable]
    if not names or params.get("kvstore_namespace", names[0]) in names:
        return ""
    if not names[0]:  # An engine that cannot share blocks reports an empty namespace id.
        return "the decode engine has a private node, or weights that may have changed"
    return (
        "its namespace is not the decode engine's; compare their first log lines. If their "
        'pipeline stages differ, name both splits in "pipeline_splits"'
    )


def for_decode(text: bytes, params: Body) -> bytes:
    """Adds the prefill engine's `kv_transfer_params` to the client's request."""
    body = json.loads(text)
    # With n > 1, the KV is read several times. NIXL allows only one read, so drop its parameters.
    if "remote_block_ids" in params and body.get("n") not in (None, 1):
        params = {name: value for name, value in params.items() if name.startswith("kvstore_")}
    return json.dumps(body | {"kv_transfer_params": params}).encode()


def past_greeting(beginning: bytes) -> bytes:
    """Strips the status events that a /v1/responses stream sends before its first token."""
    at = 0
    while found := _STATUS_EVENT.match(beginning, at):
        at = found.end()
    return beginning[at:]


def only_greets(beginning: bytes) -> bool:
    """Returns whether a /v1/responses stream has sent only status events so far.

    The conductor delays these events until the first token, so that it can still retry on another
    engine.
    """
    # Do not delay a `background: true` response, because its client needs the response id at once.
    if not beginning.startswith(b"event: response.") or _BACKGROUND.search(beginning):
        return False
    rest = past_greeting(beginning)
    return b"\n\n" not in rest and b"\r\n\r\n" not in rest


def first_error(beginning: bytes) -> tuple[int, Body] | None:
    """Returns the error's status and body if a stream begins with an error event, or else None."""
    if found := _ERROR.match(past_greeting(beginning)):
        with suppress(ValueError, KeyError, TypeError, AttributeError):
            said = json.loads(found[1])
            error = said["error"]
            return int(error.get("code") or _ERROR_TYPES[error["type"]]), said
    return None


def model_of(body: bytes) -> str:
    """Returns the model named in a JSON body or a multipart form (audio uploads), or else ""."""
    if body.startswith(b"--"):
        found = _FORM_MODEL.search(body)
        return found[1].decode(errors="replace") if found else ""
    try:
        return str(json.loads(body)["model"] or "")
    # If the body is malformed, leave it to the engine to reject the request.
    except (ValueError, KeyError, TypeError, RecursionError):
        return ""


def generated_tokens(end: bytes) -> int | None:
    """Returns the output token count from the `usage` at the end of a response, or None."""
    found = _GENERATED.findall(end)
    return int(found[-1]) if found else None


def response_id(beginning: bytes) -> str | None:
    """Returns the response id from the first bytes of a /v1/responses body or stream, or None."""
    found = _RESPONSE.search(beginning)
    return found[1].decode() if found else None

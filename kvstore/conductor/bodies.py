"""The JSON of requests and answers, in the dialects that engines speak. Pure values."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from kvstore.conductor.dialects import chat_of_messages, chat_of_responses
from kvstore.conductor.media import Piece, cut_at_media, pieces_of
from kvstore.conductor.routes import MESSAGES, RESPONSES

TOKENIZED: Final = (  # what an answer of /tokenize depends on
    *("model", "prompt", "messages", "tools", "chat_template", "chat_template_kwargs"),
    *("add_generation_prompt", "continue_final_message", "add_special_tokens"),
    *("mm_processor_kwargs", "response_format", "tool_choice"),
)
DIALECTS: Final = {MESSAGES: chat_of_messages, RESPONSES: chat_of_responses}
TEMPLATED: Final = ("documents", "reasoning_effort")  # vLLM gives them to the chat template
_GENERATED: Final = re.compile(rb'"(?:completion|output)_tokens":\s*(\d{1,9})')
_RESPONSE: Final = re.compile(rb'"id":\s*"([\w-]{1,200})"')
_GREETING: Final = re.compile(rb"event: response\.(?:created|queued|in_progress)\n[^\n]*\n\n")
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
    """The request to /tokenize for the prompt up to its first medium, and the pieces from there
    on. Of several prompts it is for the first."""
    if path in DIALECTS:
        body = DIALECTS[path](body)
    asked: Body = {name: body[name] for name in TOKENIZED if name in body}
    tail: list[Piece] = []
    if isinstance(asked.get("messages"), list):
        asked["messages"], tail = cut_at_media(asked["messages"])
    elif body.get("prompt_embeds"):
        tail = list(pieces_of({"prompt_embeds": body["prompt_embeds"]}))
    prompt = body.get("prompt")
    if isinstance(prompt, list) and prompt and isinstance(prompt[0], list | str):
        asked["prompt"] = prompt[0]
    more = {name: body[name] for name in TEMPLATED if body.get(name) is not None}
    given = body.get("chat_template_kwargs") or {}
    if more and isinstance(given, dict):
        if "reasoning_effort" in more and "enable_thinking" not in given:
            more["enable_thinking"] = more["reasoning_effort"] != "none"
        asked["chat_template_kwargs"] = given | more
    return asked, tail


def untokenized(asked: Body) -> list[Piece]:
    """What stands for a request to /tokenize that no engine has answered."""
    schemas = [json.dumps(asked[name]) for name in ("tools", "response_format") if asked.get(name)]
    return [*schemas, *pieces_of(asked.get("prompt") or asked.get("messages"))]


def can_split(body: Body) -> bool:
    """Whether one engine can compute the prompt for another: it is one prompt, nothing is asked
    about its tokens, and nobody else directs its KV."""
    prompt = body.get("prompt")
    several = isinstance(prompt, list) and len(prompt) > 1 and isinstance(prompt[0], list | str)
    own = ("kv_transfer_params", "echo", "background", "previous_response_id", "use_beam_search")
    return not (several or any(map(body.get, own)) or body.get("prompt_logprobs") is not None)


def kept_span(body: Body, tokens: int, tokens_max: int | None) -> slice:
    """The part of a prompt of so many tokens that is left after truncation. `tokens_max` is its
    model's, if that is known."""
    kept = -1 if body.get("truncation") == "auto" else body.get("truncate_prompt_tokens")
    if kept == -1 and tokens_max is not None:
        kept = tokens_max - (answer_tokens(body) or 0)
    if type(kept) is not int or kept < 1:
        return slice(tokens)
    right = body.get("truncation_side") == "right"
    return slice(kept) if right else slice(max(0, tokens - kept), tokens)


def answer_tokens(body: Body) -> int | None:
    """The most that a request wants, if it says."""
    given = (
        body.get(name) for name in ("max_completion_tokens", "max_tokens", "max_output_tokens")
    )
    return next((max(0, min(each, 1 << 31)) for each in given if type(each) is int), None)


def may_fit(body: Body, tokens: int, tokens_max: int | None) -> bool:
    """Not if the length of the answer will be refused, which a prefill engine never sees."""
    wanted = answer_tokens(body)
    return wanted is None or (wanted > 0 and (tokens_max is None or tokens + wanted <= tokens_max))


def for_prefill(path: str, body: Body, node: str) -> bytes:
    """The request for one token, by vLLM's convention. `node`: where its KV should go; it is
    named even if empty, so that the connector answers also as one of several."""
    dropped = ("stream_options", "min_tokens", "max_completion_tokens", "n", "best_of")
    asked = {name: value for name, value in body.items() if name not in dropped}
    asked |= {"max_output_tokens": 1, "store": False} if path == RESPONSES else {"max_tokens": 1}
    params = {"do_remote_decode": True, "do_remote_prefill": False, "kvstore_node": node}
    return json.dumps(asked | {"stream": False, "kv_transfer_params": params}).encode()


def object_of(answer: bytes) -> Body:
    """The JSON object that an engine has answered; empty if it is none."""
    try:
        found = json.loads(answer)
    except ValueError:
        return {}
    return found if isinstance(found, dict) else {}


def why_useless(params: Body | None, readable: Sequence[bytes]) -> str:
    """Why an engine that loads from these namespaces will get no KV by an announcement; empty if it
    may. There are none if the engine has not said; the first is empty if it shares no blocks."""
    if params is None:
        return "does it have the kvstore connector?"
    if "remote_block_ids" in params:  # another connector hands it over, such as NIXL
        return ""
    if trouble := params.get("kvstore_trouble"):
        return str(trouble)[:200]
    names = [namespace.hex() for namespace in readable]
    if not names or params.get("kvstore_namespace", names[0]) in names:
        return ""
    if not names[0]:
        return "the decode engine has a private node, or weights that may have changed"
    return (
        "its namespace is not the decode engine's; compare their first log lines. If their "
        'pipeline stages differ, name both splits in "pipeline_splits"'
    )


def for_decode(text: bytes, params: Body) -> bytes:
    """The client's request, with what the prefill engine has announced.

    NIXL frees a prompt's pages after their first read, and each choice of a request reads them. So
    a request for several choices gets only the store's handover.
    """
    body = json.loads(text)
    if "remote_block_ids" in params and body.get("n") not in (None, 1):
        params = {name: value for name, value in params.items() if name.startswith("kvstore_")}
    return json.dumps(body | {"kv_transfer_params": params}).encode()


def past_greeting(beginning: bytes) -> bytes:
    """A stream of /v1/responses has events before its first token is computed; what follows."""
    at = 0
    while found := _GREETING.match(beginning, at):
        at = found.end()
    return beginning[at:]


def only_greets(beginning: bytes) -> bool:
    """Whether such a stream has no other whole event so far. The client of a background response
    needs its id at once."""
    if not beginning.startswith(b"event: response.") or _BACKGROUND.search(beginning):
        return False
    rest = past_greeting(beginning)
    return b"\n\n" not in rest and b"\r\n\r\n" not in rest


def first_error(beginning: bytes) -> tuple[int, Body] | None:
    """Status and body, if a stream's first event is an error in place of a token."""
    if found := _ERROR.match(past_greeting(beginning)):
        with suppress(ValueError, KeyError, TypeError, AttributeError):
            said = json.loads(found[1])
            error = said["error"]
            return int(error.get("code") or _ERROR_TYPES[error["type"]]), said
    return None


def model_of(body: bytes) -> str:
    """The one that JSON or a form names, as those with audio do; empty if none is named."""
    if body.startswith(b"--"):
        found = _FORM_MODEL.search(body)
        return found[1].decode(errors="replace") if found else ""
    try:
        return str(json.loads(body)["model"] or "")
    except (ValueError, KeyError, TypeError, RecursionError):  # the engine judges it
        return ""


def generated_tokens(end: bytes) -> int | None:
    """By the usage at the end of an answer."""
    found = _GENERATED.findall(end)
    return int(found[-1]) if found else None


def response_id(beginning: bytes) -> str | None:
    """Of an answer of /v1/responses, streamed or not."""
    found = _RESPONSE.search(beginning)
    return found[1].decode() if found else None

"""Tests servers' logs, fields by path, saved runs, and the checks of a reading against its file."""

import json

import pytest
from test_trace_forms import (
    ASKED,
    CHAT,
    FORMS,
    RULES,
    SAVED,
    SECRET,
    UNIX_S,
    each,
    lines,
    said,
    text,
    tokens,
)
from typer.testing import CliRunner

from kvstore.cli.main import app
from kvstore.errors import InvalidArgument
from kvstore.replay.trace import rows as file_rows
from kvstore.replay.trace.layouts import parse_layout
from kvstore.replay.trace.reader import LEADING_ROWS_MAX, TraceOptions, load_trace


@pytest.fixture
def load(tmp_path):
    def read(content, fields="", where="", **options):
        data = lines(content) if isinstance(content, list) else content
        (tmp_path / "log").write_bytes(data.encode() if isinstance(data, str) else data)
        layout = parse_layout(fields.split(), where.split())
        return load_trace(tmp_path / "log", TraceOptions(layout=layout, **options))

    return read


# ---- servers' logs -------------------------------------------------------------------------------

TOOLS = [{"name": "search", "description": "Finds pages. " * 9}]


def chat(request):
    return [said("system", RULES), said("user", text(request))]


def sglang(event, time_s, **prompt):
    return {"timestamp": UNIX_S + time_s, "event": f"request.{event}", "rid": "r", "obj": prompt}


def dynamo(request, time_s, kind="request_end"):
    replay = {
        "trace_block_size": 16,
        "input_length": request.input_length,
        "input_sequence_hashes": [2**64 - 1 - of for of in request.hash_ids],
    }
    inner = {"request_received_ms": (UNIX_S + time_s) * 1000, "replay": replay}
    return {"schema": "v1", "event_type": kind, "event_time_unix_ms": 1, "request": inner}


def litellm(request, time_s, **more):
    row = {"call_type": "acompletion", "startTime": UNIX_S + time_s, "api_base": "somewhere"}
    return row | {"messages": chat(request), "model_parameters": {"tools": TOOLS}} | more


def attributes(request, operation="chat"):
    messages = [
        {"role": of["role"], "parts": [{"type": "text", "content": of["content"]}]}
        for of in chat(request)
    ]
    return {
        "gen_ai.operation.name": operation,
        "gen_ai.input.messages": json.dumps(messages),
        "gen_ai.tool.definitions": TOOLS,
    }


def tagged(value):
    if isinstance(value, dict):
        return {
            "kvlistValue": {"values": [{"key": k, "value": tagged(v)} for k, v in value.items()]}
        }
    if isinstance(value, list):
        return {"arrayValue": {"values": [*map(tagged, value)]}}
    return {"stringValue": value}


def otlp(request, time_s):
    spans = [
        {
            "startTimeUnixNano": f"{(UNIX_S + time_s) * 1000:.0f}000000",
            "attributes": tagged(attributes(request, of))["kvlistValue"]["values"],
        }
        for of in ("invoke_agent", "chat")
    ]
    return {"resourceSpans": [{"scopeSpans": [{"spans": spans}]}]}


PROMPTS = FORMS["prompts"]
CHATS = each(lambda r, s: {"time": UNIX_S + s, "messages": chat(r), "tools": TOOLS})
SGLANG = [
    *each(lambda r, s: sglang("received", s, input_ids=tokens(r))),
    *each(lambda r, s: sglang("finished", s + 1, text=text(r))),
]
LOGS = {
    "SGLang": (SGLANG, PROMPTS),
    "Dynamo": (each(lambda r, s: dynamo(r, s, "tool_end")) + each(dynamo), PROMPTS),
    "Dynamo, wrapped": (each(lambda r, s: {"timestamp": 5, "event": dynamo(r, s)}), PROMPTS),
    "LiteLLM": (each(litellm) + each(lambda r, s: litellm(r, s, cache_hit=True)), CHATS),
    "LiteLLM, spend logs": (
        each(lambda r, s: litellm(r, s, messages={}, proxy_server_request={"messages": chat(r)})),
        CHATS,
    ),
    "OpenTelemetry": (
        [
            {"attributes": {"http.route": "/"}},
            *each(lambda r, s: {"start_time": UNIX_S + s, "attributes": attributes(r)}),
        ],
        CHATS,
    ),
    "OpenTelemetry, batched": (each(otlp), CHATS),
}


@pytest.mark.parametrize("log", LOGS)
def test_a_servers_log_gives_the_requests_of_the_plain_one(load, log):
    rows, plain = LOGS[log]
    for way, save in SAVED.items():
        trace = load(save(rows))
        assert (trace.requests, trace.doubts) == (load(plain).requests, ()), way
        assert trace.found.startswith(log.split(",")[0])
        assert "left out" not in "".join(trace.warnings)


def test_a_loggers_time_before_each_row_is_ignored(load, monkeypatch):
    monkeypatch.setattr(file_rows, "CHUNK_CHARS", 7)
    stamped = "".join(f"[2026-01-01 00:00:00] {json.dumps(row)}\n" for row in SGLANG)
    assert load(stamped).requests == load(PROMPTS).requests


def test_flags_amend_a_servers_log(load):
    assert (
        load(SGLANG, where="event=request.finished").requests[0].timestamp_ms == (UNIX_S + 1) * 1000
    )
    assert [of.timestamp_ms for of in load(each(litellm), rate=1).requests] == [0, 1000, 2000]


def test_a_servers_row_is_one_request_and_its_adapter_is_named(load):
    assert len(load(each(lambda r, s: litellm(r, s, messages=CHAT))).requests) == 3
    assert load([sglang("received", 0, text="a", lora_path="b")]).warnings[-1].endswith("lora_path")


# ---- fields by path ------------------------------------------------------------------------------

OWN = each(
    lambda r, s: {
        "type": "llm",
        "text": SECRET,
        "time": 7,
        "Meta": [{"began.at": UNIX_S + s}],
        "call": json.dumps({"chat": chat(r), "tools": TOOLS}),
    }
)
NAMED = "prompt=absent prompt=call.chat timestamp=Meta.0.began.at"


@pytest.mark.parametrize("where", ["type=LLM", "type!=retry", "type=llm type=other call!="])
def test_named_fields_displace_the_rows_own_and_conditions_select_rows(load, where):
    for way, save in SAVED.items():
        trace = load(save([OWN[0] | {"type": "retry"}, *OWN]), NAMED, where)
        assert trace.requests == load(CHATS).requests, way
        assert trace.found.endswith("3 of 4 rows selected")
        assert "left out" not in "".join(trace.warnings)


def test_rows_may_be_wrapped_and_a_path_may_lead_through_the_prompt(load):
    assert load([{"data": OWN}], f"rows=data {NAMED}").requests == load(CHATS).requests
    trace = load([{"messages": [said("user", "a", at=UNIX_S)]}], "timestamp=messages.0.at")
    assert trace.requests[0].timestamp_ms == UNIX_S * 1000


@pytest.mark.parametrize(
    "command", ["trace stat", "plan --token-bytes=1KiB", "replay --block-bytes=64", "sim cache"]
)
def test_each_command_takes_the_flags(tmp_path, command):
    (tmp_path / "log").write_text(lines([{"q": CHAT}, {"q": 7, "skip": 1}]))
    flags = ["--field=prompt=q", "--where=skip!=1", "--chats=requests", "--rate=1"]
    done = CliRunner().invoke(app, [*command.split(), str(tmp_path / "log"), *flags])
    assert (done.exit_code, "chat requests" in done.output) == (0, True), done.output


@pytest.mark.parametrize(
    ("content", "options", "words"),
    [
        (
            [{"a": {"b": SECRET, SECRET: 1}, "c": 1}],
            {},
            "--field prompt=PATH. The file has a.b, c$",
        ),
        (f"Began,User Query\n1,{SECRET}\n", {}, "prompt=COLUMN. The file has began, user_query$"),
        (f"a,{SECRET}\n", {}, "prompt=COLUMN$"),
        ([{"prompt": SECRET, "at": 1}], {}, "--field timestamp=PATH. The file has prompt, at$"),
        ([{"input": {"q": SECRET}}], {}, ":1: input must be .* --field .* input.q$"),
        (OWN, {"fields": "prompt=call.caht"}, "no row has call.caht; .* call.chat"),
        (CHATS, {"fields": "cache_salt=user"}, "no row has user; .* --field cache_salt=PATH"),
        (SGLANG[3:], {}, "no row has event=request.received; .* --where"),
        (OWN, {"fields": "question=a"}, "write NAME=PATH"),
        (OWN, {"fields": "prompt"}, "write NAME=PATH"),
        (OWN, {"where": "type"}, "write PATH=VALUE"),
        (OWN, {"chats": "runs"}, "use one of requests, transcripts"),
    ],
)
def test_a_refusal_has_the_files_paths_and_the_flag_but_no_prompt(load, content, options, words):
    with pytest.raises(InvalidArgument, match=words) as caught:
        load(content, **options)
    assert "swordfish" not in str(caught.value)


def test_a_file_without_prompts_is_refused_before_its_end(load):
    with pytest.raises(InvalidArgument, match="up to row 10,000"):
        load("{}\n" * LEADING_ROWS_MAX + "no JSON")


@pytest.mark.parametrize("rows", [PROMPTS, FORMS["ms"]])
def test_rows_without_a_prompt_are_skipped_and_counted(load, rows):
    trace = load([{"url": "/v1/models"}, *rows, {"prompt": None}])
    assert trace.requests == load(rows).requests
    assert "rows without a prompt are skipped: 2 of 5, first on line 1" in trace.warnings


@pytest.mark.parametrize(("cell", "count"), [("1,024", 1024), ("1 024", 1024), ("many", 0)])
def test_an_output_count_is_read_or_warned_of(load, cell, count):
    trace = load(f'prompt,completion_tokens\na,"{cell}"\n', rate=1)
    assert trace.requests[0].output_length == count
    assert ("counts as 0" in trace.warnings[-1]) == (count == 0)


# ---- saved runs ----------------------------------------------------------------------------------


def run(task, last="user"):
    """Returns an agent's messages: four answers, and then a message of the role `last`."""
    step = [said("assistant", "ls"), said("user", "a.py " * 40)]
    return [said("user", f"Task {task}"), *step * 3, step[0], said(last, "done")]


def runs(last="user", **more):
    return [{"messages": run(task, last), **more} for task in range(3)]


@pytest.mark.parametrize("last", ["user", "tool", "exit"])
def test_a_saved_run_has_a_request_for_each_answer_whatever_ends_it(load, last):
    answered = load([{"messages": run(task)[:-1]} for task in range(3)], rate=1)
    trace = load(runs(last), rate=1)
    assert (trace.requests, len(trace.requests)) == (answered.requests, 12)
    assert "--chats requests" in trace.doubts[0]


def test_a_flag_or_the_runs_own_count_decides_a_doubtful_file(load):
    doubtful = load(runs(time=UNIX_S))
    assert (len(doubtful.requests), "--chats transcripts" in doubtful.doubts[0]) == (3, True)
    for trace, requests in (
        (load(runs(time=UNIX_S), chats="transcripts"), 12),
        (load(runs(time=UNIX_S, info={"model_stats": {"api_calls": 4}})), 12),
        (load(runs(), rate=1, chats="requests"), 3),
    ):
        assert (len(trace.requests), trace.doubts) == (requests, ())


REQUESTS = {
    "growing chats, newest first": [
        run(task)[:end] for task in range(3) for end in (9, 7, 5, 3, 1)
    ],
    "few-shot prompts": [[*run(0)[:-1], said("user", f"And {n}?")] for n in range(3)],
    "a chat among questions": [run(0), *(run(task)[:1] for task in range(1, 9))],
}


@pytest.mark.parametrize("prompts", REQUESTS.values(), ids=REQUESTS)
def test_requests_with_answers_in_their_prompts_stay_requests(load, prompts):
    trace = load([{"messages": of} for of in prompts], rate=1)
    assert (len(trace.requests), trace.doubts) == (len(prompts), ())


# ---- checks against the file ---------------------------------------------------------------------

COUNTS = {
    "in the row": lambda n: {"prompt_tokens": n},
    "in the response": lambda n: {"response": json.dumps({"usage": {"prompt_tokens": n}})},
    "partly cached": lambda n: {"usage": {"input_tokens": 1, "cache_read_input_tokens": n - 1}},
}


@pytest.mark.parametrize("count", COUNTS.values(), ids=COUNTS)
def test_tokens_are_compared_with_the_logs_own_count(load, count):
    row = {"prompt": "word" * 100}
    for logged, differs in ((60, True), (70, False), (140, False), (160, True)):
        doubts = "".join(load([row | count(logged), row], rate=1).doubts)
        assert (f"counts {logged} prompt tokens where 100 were read" in doubts) == differs
        assert bool(doubts) == differs


def test_a_transcript_may_count_all_its_requests_or_the_last(load):
    row = {"messages": run(0)[:-1]}
    lengths = [of.input_length for of in load([row], rate=1).requests]
    for logged in (sum(lengths), lengths[-1]):
        assert load([row | {"prompt_tokens": logged}], rate=1).doubts == ()
    (doubt,) = load([row | {"api_calls": 9}], rate=1).doubts
    assert "counts 9 requests where 4 were read" in doubt


def test_a_saved_run_is_compared_with_the_counts_of_its_answers(load):
    usage = {"usage": {"prompt_tokens": 1000}}
    messages = [of | usage if of["role"] == "assistant" else of for of in run(0)]
    trace = load([{"messages": messages}], rate=1)
    assert (len(trace.requests), "counts 4,000 prompt tokens" in trace.doubts[0]) == (4, True)


PROMPTS_CUT = {
    "text in the middle": ("a" * 1024 + "..." + "b" * 1024, True),
    "ids in the middle": ([1, 2, "...", 8, 9], True),
    "marked": ([said("user", "a... (litellm_truncated 70 chars)")], True),
    "redacted by a gateway": ([said("user", "redacted-by-litellm")], True),
    "redacted": ("[REDACTED]", True),
    "a writer's ellipsis": ("Well...", False),
    "about redaction": ("Why is this [REDACTED]?", False),
}


@pytest.mark.parametrize(("prompt", "is_cut"), PROMPTS_CUT.values(), ids=PROMPTS_CUT)
def test_cut_and_redacted_prompts_are_named(load, prompt, is_cut):
    doubts = load([{"prompt": prompt}, {"prompt": "a"}], rate=1).doubts
    assert ["1 of 2 rows are cut or redacted" in of for of in doubts] == [True] * is_cut


def test_a_plan_begins_with_its_doubts(tmp_path):
    (tmp_path / "log").write_text(lines([{"messages": ASKED, "prompt_tokens": 9000}]))
    words = ["plan", str(tmp_path / "log"), "--token-bytes=1KiB", "--rate=1", "--json"]
    first, *_, last = CliRunner().invoke(app, words).output.splitlines()
    (doubt,) = json.loads(last)["trace_doubts"]
    assert first == f"warning: the figures may be far off: {doubt}"


def test_counts_in_sglangs_finished_rows_check_the_received_prompts(load):
    def log(counted):
        out = {"out": {"meta_info": {"prompt_tokens": counted}}}
        prompt = {"input_ids": list(range(100))}
        return [sglang("received", 0, **prompt), sglang("finished", 1, **prompt) | out] * 3

    assert not load(log(100)).doubts
    assert "counts 60,000 prompt tokens where 300 were read" in load(log(20_000)).doubts[0]


def test_a_star_reads_every_part_of_a_prompt(load):
    parts = [
        {"timestamp": UNIX_S + at, "parts": [{"t": RULES}, {"t": str(at) * 300}]} for at in (1, 2)
    ]
    whole = [{"timestamp": UNIX_S + at, "prompt": f"{RULES}\n{str(at) * 300}"} for at in (1, 2)]
    assert load(parts, "prompt=parts.*.t").requests == load(whole).requests


def test_a_condition_on_a_path_that_no_row_has_is_warned_of(load):
    rows = [{"timestamp": UNIX_S + at, "prompt": RULES, "status": 200} for at in (1, 2)]
    warning = "no row has staus, which --where names"
    assert warning in load(rows, where="staus!=429").warnings
    assert not any("--where" in each for each in load(rows, where="status!=429").warnings)

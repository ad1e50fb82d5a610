"""Operations of the CPU runner of vLLM 0.34 to 0.36 that the kernels of 0.32 lack.

They know neither drafts nor seeds. setup_release.sh makes vLLM import this file.
"""

import torch
from vllm.platforms import current_platform


def operation(function):
    """Puts the function among vLLM's compiled operations."""
    setattr(torch.ops._C, function.__name__, function)


def requests(rows, starts):
    """Each request's row in the runner's tables, and where its tokens lie in the batch."""
    starts = starts.tolist()
    return zip(rows.tolist(), starts, starts[1:], strict=False)


@operation
def prepare_prefill_inputs_cpu(inputs, _for_drafts, rows, starts, tokens, prefill, computed):
    """Copies the next tokens of each prompt into the batch."""
    for row, start, end in requests(rows, starts):
        if (done := int(computed[row])) < prefill[row]:
            inputs[start:end] = tokens[row, done : done + end - start]


@operation
def prepare_pos_seq_lens_cpu(rows, starts, computed, positions, lengths):
    """Fills in each token's position, and each request's length after this step."""
    lengths.zero_()
    for at, (row, start, end) in enumerate(requests(rows, starts)):
        positions[start:end] = computed[row] + torch.arange(end - start)
        lengths[at] = computed[row] + end - start


@operation
def combine_sampled_and_draft_tokens_cpu(inputs, rows, last, starts, lengths, prefill, *_):
    """Puts the last sampled tokens into the batch; returns where logits are wanted."""
    for at, (row, _, end) in enumerate(requests(rows, starts)):
        if lengths[at] > prefill[row]:
            inputs[end - 1] = int(last[row])
    return starts[1 : len(rows) + 1].long() - 1


@operation
def gather_block_table_cpu(table, out, rows, counts, _padded):
    """Copies the page tables of the batch's requests."""
    for at, row in enumerate(rows.tolist()):
        out[at, : counts[row]] = table[row, : counts[row]]


@operation
def compute_slot_mapping_cpu(table, slots, rows, starts, positions, size, enabled, nowhere):
    """Fills in where each token's KV goes."""
    slots.fill_(nowhere)
    for row, start, end in requests(rows, starts) if enabled else ():
        at = positions[start:end]
        slots[start:end] = table[row, at // size].long() * size + at % size


@operation
def gumbel_sample_cpu(logits, rows, temperatures, _seeds, _positions, unscaled, *_):
    """Draws a token for each request; at temperature 0, the likeliest."""
    heat = temperatures[rows.long()].unsqueeze(1)
    noise = -torch.empty(logits.shape).exponential_().clamp_(min=1e-20).log()
    return (logits + noise * (heat if unscaled else heat > 0)).argmax(-1)


@operation
def cpu_topk_topp_exact(logits, top_k, top_p):
    """Masks in place all but each row's `top_k` likeliest tokens, and then all beyond `top_p`."""
    ranked, order = logits.sort(dim=-1, descending=True)
    if top_k is not None:
        lowest = ranked.gather(1, top_k.long().clamp(1, ranked.shape[1]).unsqueeze(1) - 1)
        ranked.masked_fill_(ranked < lowest, -torch.inf)
    if top_p is not None:
        shares, limit = ranked.softmax(dim=-1), top_p.unsqueeze(1)
        beyond = (shares.cumsum(dim=-1) - shares >= limit) & (limit < 1)
        beyond[:, 0] = False
        ranked.masked_fill_(beyond, -torch.inf)
    logits.scatter_(1, order, ranked)


@operation
def apply_logit_bias_cpu(logits, rows, positions, *tables):
    """Applies each request's `allowed_token_ids`, `logit_bias` and `min_tokens` in place."""
    num_allowed, allowed, num_biased, biased, biases, shortest = tables[:6]
    num_stops, restores, stops = tables[6:9]
    for scores, row, position in zip(logits, rows.tolist(), positions.tolist(), strict=True):
        if count := int(num_allowed[row]):
            kept = scores[tokens := allowed[row, :count].long()]
            scores.fill_(-torch.inf)[tokens] = kept
        scores[biased[row, : num_biased[row]].long()] += biases[row, : num_biased[row]]
        if position + 1 < shortest[row]:
            kept = scores[tokens := stops[row, : num_stops[row]].long()]
            scores[tokens] = -torch.inf
            if restores[row] and scores.isneginf().all():  # A grammar allows only a stop.
                scores[tokens] = kept


@operation
def post_update_cpu(rows, computed, last, seen, sampled, counts, rejected, starts, tokens, lengths):
    """Appends the sampled tokens, and counts the computed ones."""
    for at, row in enumerate(rows.tolist()):
        if row < 0:
            continue
        for token in sampled[at, : counts[at]].tolist():
            tokens[row, lengths[row]] = last[row] = token
            lengths[row] += 1
            if seen is not None:
                seen[row, token] += 1
        computed[row] += (0 if starts is None else starts[at + 1] - starts[at]) - rejected[at]


@operation
def get_prompt_logprobs_token_ids_cpu(count, starts, rows, computed, tokens):
    """The token that follows each of the batch's."""
    following = torch.empty(count, dtype=torch.int64)
    for row, start, end in requests(rows, starts):
        first = int(computed[row]) + 1
        following[start:end] = tokens[row, first : first + end - start]
    return following


current_platform.import_kernels()
scan = torch.ops._C.mamba_chunk_scan_fwd_cpu
delta_rule = torch.ops._C.chunk_gated_delta_rule_cpu


def scan_by_chunks(out, states, x, dt, a, b, c, d, z, starts, at_ends=None, chunks=None):
    """0.32's kernel, called once a chunk where the state at each chunk's end is wanted."""
    if at_ends is None:
        scan(out, states, x, dt, a, b, c, d, z, starts)
        return
    for number, first, end in requests(torch.arange(len(at_ends)), chunks):
        row, part = int((starts <= first).sum()) - 1, slice(first, end)
        span, gate = starts.new_tensor([0, end - first]), None if z is None else z[part]
        scan(
            out[part], states[row : row + 1], x[part], dt[part], a, b[part], c[part], d, gate, span
        )
        at_ends[number] = states[row]


def delta_rule_with_checkpoints(*given):
    """0.32's kernel, called once more for each state that is wanted from amid a prompt."""
    *inputs, states, final, starts, head_first, normalize, rows, eps = given[:12]
    offsets, slots = given[12:] or (None, None)
    for at, offset in enumerate([] if offsets is None else offsets.tolist()):
        if offset:
            states[slots[at]] = states[rows[at]]
            head = [each[:, starts[at] : starts[at] + offset].contiguous() for each in inputs]
            span, slot = starts.new_tensor([0, offset]), slots[at : at + 1].to(rows.dtype)
            delta_rule(*head, states, final, span, head_first, normalize, slot, eps)
    return delta_rule(*given[:12])


class StandIn:
    """Stands in for a compiled operation, whose attributes torch looks through."""

    def __init__(self, compiled, function):
        self._compiled, self._function = compiled, function

    def __call__(self, *given):
        """Calls the function in its place."""
        return self._function(*given)

    def __getattr__(self, name):
        return getattr(self._compiled, name)

    def __iter__(self):
        return iter(self._compiled)


torch.ops._C.mamba_chunk_scan_fwd_cpu = StandIn(scan, scan_by_chunks)
torch.ops._C.chunk_gated_delta_rule_cpu = StandIn(delta_rule, delta_rule_with_checkpoints)

"""Shows an engine's loop: match a prompt, read the cached blocks, then compute and put the rest.
The example verifies every byte.

python examples/engine_loop.py
"""

import numpy as np

import kvstore

SPEC = kvstore.BlockSpec(model="toy", dtype="float16", layers=2, kv_heads=4, head_dim=64)
SYSTEM_PROMPT = list(range(1000, 1100))
# These are question lengths in tokens; questions of equal length are identical.
QUESTIONS = (60, 90, 60, 120)


def prefill(token_ids, first, kv):
    """Fakes the model: fills `kv` from block `first` on with values that depend on the prefix."""
    for i in range(first, len(kv)):
        seen = token_ids[: (i + 1) * SPEC.block_tokens]
        kv[i] = np.random.default_rng(seen).standard_normal(SPEC.block_shape)


def serve(store, token_ids):
    """Serves one prompt, and returns its numbers of reused blocks and of total blocks."""
    keys = store.keys(token_ids)
    kv = np.empty((len(keys), *SPEC.block_shape), np.float16)
    with store.match_prefix(keys) as hit:
        # `held` counts the leading blocks that were read intact; the rest must be computed.
        held = hit.read(kv).blocks
    prefill(token_ids, held, kv)
    result = store.put(keys, kv[held:], skip_blocks=held)
    if not result.ok:  # A failed put is harmless, because the next request recomputes the blocks.
        print(result)

    expected = np.empty_like(kv)
    prefill(token_ids, 0, expected)
    assert kv.tobytes() == expected.tobytes()
    return held, len(keys)


def main():
    """Serves four requests that share a system prompt."""
    with kvstore.open(SPEC, dram="64MiB") as store:
        for length in QUESTIONS:
            held, blocks = serve(store, SYSTEM_PROMPT + list(range(length, 2 * length)))
            print(f"{held} of {blocks} blocks reused")


if __name__ == "__main__":
    main()

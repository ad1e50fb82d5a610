"""Asks two questions about one document. The second finds the document's KV in the store.

python examples/vllm/offline.py MODEL            a folder or a name, as vLLM takes it

The engine runs a private node. With KVSTORE_ADDRESS=HOST:PORT it uses a `kvstore node` instead, and
a second run finds the document too. On a CPU, set VLLM_CPU_KVCACHE_SPACE=1 (GiB) before.
"""

import sys
import time

from vllm import LLM, SamplingParams

CONNECTOR = {
    "kv_connector": "KvstoreConnector",
    "kv_role": "kv_both",
    "kv_load_failure_policy": "recompute",
}
DOCUMENT = "The store keeps blocks of keys and values. " * 100


def main():
    """Asks both questions, and times each answer."""
    llm = LLM(model=sys.argv[1], kv_transfer_config=CONNECTOR)
    for question in ("What does it keep?", "Who reads it?"):
        llm.reset_prefix_cache()  # With vLLM's own cache empty, any hit comes from the store.
        began = time.monotonic()
        (output,) = llm.generate([DOCUMENT + question], SamplingParams(max_tokens=16))
        print(
            f"{output.num_cached_tokens} of {len(output.prompt_token_ids)} tokens were held, "
            f"{time.monotonic() - began:.2f} s: {output.outputs[0].text!r}"
        )


if __name__ == "__main__":  # vLLM starts processes that import this file.
    main()

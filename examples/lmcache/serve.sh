#!/usr/bin/env bash
# LMCache's server with kvstore as its L2, and vLLM in front of it. Ctrl-C ends both.
#   KVSTORE_ADDRESS=127.0.0.1:7400 bash examples/lmcache/serve.sh [MODEL [VLLM_FLAGS...]]
# Without a GPU, also set ENGINES to the folder of examples/setup_engines_cpu.sh.
set -euo pipefail
: "${KVSTORE_ADDRESS:?the address of a kvstore node or master}"
vllm=(vllm serve)
if [ -n "${ENGINES-}" ]; then
  export PATH=$ENGINES/vllm/bin:$PATH
  export PYTHONPATH=$ENGINES/lmcache:$(dirname "$0")/cpu${PYTHONPATH:+:$PYTHONPATH}
  vllm+=(--enforce-eager --dtype float32 --kv-cache-memory-bytes 512M --max-model-len 4096)
fi
python -m lmcache.cli.main server --host 127.0.0.1 --port 5555 --http-host 127.0.0.1 --http-port 5556 \
  --l1-size-gb 1 --eviction-policy LRU --supported-transfer-mode auto --l2-adapter '{"type": "native_plugin",
    "module_path": "kvstore.integrations.lmcache", "class_name": "KvstoreL2Connector"}' &
trap 'kill $(jobs -p) 2>/dev/null; wait' EXIT
"${vllm[@]}" "${1:-HuggingFaceTB/SmolLM2-135M-Instruct}" --host 127.0.0.1 --enable-prompt-tokens-details \
  --kv-transfer-config '{"kv_connector": "LMCacheMPConnector", "kv_role": "kv_both",
    "kv_load_failure_policy": "recompute",
    "kv_connector_extra_config": {"lmcache.mp.host": "tcp://127.0.0.1", "lmcache.mp.port": 5555}}' "${@:2}" &
wait -n

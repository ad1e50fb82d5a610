#!/usr/bin/env bash
# SGLang with kvstore as the storage behind its HiCache.
#   KVSTORE_ADDRESS=127.0.0.1:7400 bash examples/sglang/serve.sh [MODEL [SGLANG_FLAGS...]]
# Without a GPU, also set ENGINES to the folder of examples/setup_engines_cpu.sh.
set -euo pipefail
: "${KVSTORE_ADDRESS:?the address of a kvstore node or master}"
server=(python -m sglang.launch_server)
if [ -n "${ENGINES-}" ]; then
  export PYTHONPATH=$ENGINES/sglang${PYTHONPATH:+:$PYTHONPATH}
  server=("$ENGINES/vllm/bin/python" "$(dirname "$0")/serve_cpu.py")
fi
exec "${server[@]}" --model-path "${1:-HuggingFaceTB/SmolLM2-135M-Instruct}" --page-size 64 \
  --enable-cache-report --enable-hierarchical-cache --hicache-storage-backend dynamic \
  --hicache-host-memory-mode buffer_only \
  --hicache-storage-backend-extra-config '{"backend_name": "kvstore",
    "module_path": "kvstore.integrations.sglang", "class_name": "KvstoreHiCache",
    "hicache_storage_pass_prefix_keys": true}' "${@:2}"

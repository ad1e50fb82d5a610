#!/usr/bin/env bash
# vLLM servers over one node. Each finds what another has computed.
#   bash examples/vllm/serve.sh MODEL                  one server, on port 8000
#   bash examples/vllm/serve.sh MODEL 8000 8001        two that share all they compute
#   ROLES="kv_producer kv_consumer" bash examples/vllm/serve.sh MODEL 8000 8001
#       the first only saves, the second only loads; examples/disaggregated splits prefill and decode
# VLLM names another command than `vllm serve`, or adds flags to it. Ctrl-C ends all.
set -euo pipefail
model=${1:?a model}
shift
ports=("${@:-8000}")
read -ra roles <<<"${ROLES:-}"
read -ra vllm <<<"${VLLM:-vllm serve}"
address=${ADDRESS:-127.0.0.1:7400}

trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT
if [ -z "${ADDRESS:-}" ]; then
  kvstore node --listen "$address" --dram "${DRAM:-8GiB}" &
fi
for i in "${!ports[@]}"; do
  "${vllm[@]}" "$model" --port "${ports[$i]}" --kv-transfer-config "{
    \"kv_connector\": \"KvstoreConnector\",
    \"kv_role\": \"${roles[$i]:-kv_both}\",
    \"kv_load_failure_policy\": \"recompute\",
    \"kv_connector_extra_config\": {\"address\": \"$address\"}}" &
done
wait -n

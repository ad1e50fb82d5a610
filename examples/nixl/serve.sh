#!/usr/bin/env bash
# A prefill or a decode engine of vLLM: NIXL hands the KV over, and kvstore keeps the prefixes.
#   KVSTORE_ADDRESS=10.0.0.9:7500 bash examples/nixl/serve.sh prefill|decode MODEL [VLLM_FLAGS...]
# Set VLLM_NIXL_SIDE_CHANNEL_HOST to this host's address, and give each engine of a host its own
# VLLM_NIXL_SIDE_CHANNEL_PORT. TRANSPORT=ucx gives the store RDMA too.
set -euo pipefail
: "${KVSTORE_ADDRESS:?the address of a kvstore master or node}" "${2:?a role and a model}"
case $1 in
  prefill) role=kv_producer ;;
  decode) role=kv_consumer ;;
  *) echo "$1 is neither prefill nor decode" >&2 && exit 2 ;;
esac
# vLLM loads from the first connector that has tokens, and only NIXL has all of a handed-over prompt.
exec vllm serve "${@:2}" --kv-transfer-config '{
  "kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_load_failure_policy": "recompute",
  "kv_connector_extra_config": {"connectors": [
    {"kv_connector": "NixlConnector", "kv_role": "'$role'"},
    {"kv_connector": "KvstoreConnector", "kv_role": "kv_both", "kv_load_failure_policy": "recompute",
     "kv_connector_extra_config": {"transport": "'"${TRANSPORT:-auto}"'"}}]}}'

#!/usr/bin/env bash
# Measures every table of docs/benchmarks.md in one run of about an hour:
#   bash bench/write_page.sh TRACES SSD_FOLDER
# KVSTORE_ENGINES names the folder of examples/setup_engines_cpu.sh, with SGLang and both releases of
# Mooncake, and KVSTORE_VLLM_PYTHON names the newest vLLM's Python. fio and Redis must be installed,
# and so must the Python packages redis, hiredis and matplotlib.
# A workload that fails keeps its old tables; the script goes on, and names it at the end.
set -u
traces=$(realpath "${1:?name the folder with the traces}") ssd=$(realpath "${2:?name a folder on an SSD}")
: "${KVSTORE_ENGINES:?}" "${KVSTORE_VLLM_PYTHON:?}"
# The run gets its own network namespace, so that it can choose Reno without changing the host.
[ -n "${KVSTORE_BENCH_UNSHARED-}" ] || KVSTORE_BENCH_UNSHARED=1 exec unshare -rn bash "$0" "$@"
cd "$(dirname "$0")/.." || exit
python -c 'import sys; sys.path[:1] = ["bench", "tests/support"]  # Use the installed kvstore.
from workloads.compare import set_up_network; set_up_network()' || exit
python -c 'import hiredis, matplotlib, redis' || exit
# An engine's Python imports kvstore from this folder, which holds none of our dependencies.
packages=$(mktemp -d) || exit
trap 'rm -r "$packages"' EXIT
ln -s "$(cd bench && python -c 'import kvstore; print(*kvstore.__path__)')" "$packages/kvstore" || exit
python=python
failed=()

measure() {
  echo "=== $1, after $SECONDS s"
  "$python" bench/run.py "$@" --write || failed+=("$1")
}

measure_with() {  # measure_with PACKAGES WORKLOAD...: PACKAGES is a folder in KVSTORE_ENGINES.
  PYTHONPATH=${PYTHONPATH:+$PYTHONPATH:}$KVSTORE_ENGINES/$1 measure "${@:2}"
}

measure compare --plot docs/compare.svg
measure_with mooncake mooncake_api
PYTHONPATH=$packages python=$KVSTORE_ENGINES/vllm/bin/python measure_with sglang sglang_backend
measure vllm --rounds 9
measure vllm_misses --rounds 15
for workload in vllm_tier mooncake_upserts loads paged layers limits wire restart streams paths index \
  turn fleet kept_pool ssd_restart ssd_reads gpu_host ucx eviction_speed pooling_repair pooling_million \
  slow_node pauses scale disaggregated; do
  measure "$workload"
done
measure ssd "$ssd"
measure plan_logs "$traces/agent_trace.jsonl.gz"
measure pooling_trace "$traces/conversation_trace.jsonl.gz"
measure eviction_hits "$traces"
[ ${#failed[@]} -eq 0 ] || { echo "failed: ${failed[*]}" >&2; exit 1; }

#!/usr/bin/env bash
# Measures every table of docs/benchmarks.md in one run:
#   bash bench/write_page.sh TRACES SSD_FOLDER
# KVSTORE_ENGINES names the folder of examples/setup_engines_cpu.sh, with both releases of Mooncake,
# and KVSTORE_VLLM_PYTHON names the newest vLLM's Python. fio and Redis must be installed,
# and so must the Python packages redis, hiredis and matplotlib. Mooncake 0.3.13 needs Python 3.13 or older.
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
failed=()

measure() {
  echo "=== $1, after $SECONDS s"
  python bench/run.py "$@" --write || failed+=("$1")
}

measure compare --plot docs/compare.svg
measure vllm --rounds 9
measure vllm_misses --rounds 15
for workload in streams fleet kept_pool ssd_restart gpu_host pooling_repair scale disaggregated; do
  measure "$workload"
done
measure ssd "$ssd"
measure pooling_trace "$traces/conversation_trace.jsonl.gz"
measure eviction_hits "$traces"
[ ${#failed[@]} -eq 0 ] || { echo "failed: ${failed[*]}" >&2; exit 1; }

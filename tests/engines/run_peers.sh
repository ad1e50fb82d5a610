#!/usr/bin/env bash
# The tests with SGLang, LMCache and Mooncake themselves, which are too large for CI:
#   bash tests/engines/run_peers.sh FOLDER [PYTEST_ARGUMENTS...]
# Run it where `pip install '.[test]'` was run. It installs the engines into FOLDER, unless they
# are there. Mooncake listens on every interface, so it gets a network of its own, by unshare and ip.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
KVSTORE_ENGINES=$(realpath -m "${1:?the folder for the engines}")
export KVSTORE_ENGINES KVSTORE_VLLM_PYTHON=$KVSTORE_ENGINES/vllm/bin/python
unset PYTHONDONTWRITEBYTECODE  # else each start of SGLang compiles it again
[ -d "$KVSTORE_ENGINES/mooncake/mooncake" ] || bash "$root/examples/setup_engines_cpu.sh" "$KVSTORE_ENGINES"
report=$(mktemp)
trap 'rm -f "$report"' EXIT
pytest -n 0 -m peers --junitxml="$report" "$root/tests/engines" "${@:2}"
python "$root/.ci/skips.py" "$report"

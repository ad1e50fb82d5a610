#!/usr/bin/env bash
# vLLM, SGLang, LMCache and Mooncake without a GPU: 7 GB, some minutes. To try things out and for the tests.
#   bash examples/setup_engines_cpu.sh FOLDER [vllm | sglang | sglang-VERSION | lmcache | mooncake | mooncake-0.3.14 | nixl | routers]...
# FOLDER/vllm becomes a Python environment, unless it is one. The others pin packages against each
# other, so each gets a folder beside it, to be named in PYTHONPATH: FOLDER/sglang, /lmcache, /mooncake.
# Mooncake needs three libraries of the system (Debian: libibverbs1 librdmacm1 libnuma1).
# Its release 0.3.14 needs ibverbs-providers and micromamba too.
# SGLang and Mooncake 0.3.13 have builds up to Python 3.13. On 3.14, SGLang runs without its Rust modules.
set -euo pipefail
folder=${1:?the folder to install in}
shift
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_QUIET=${PIP_QUIET:-1}
[ -d "$folder/vllm/interpreter" ] || bash "$(dirname "$0")/vllm/setup_cpu.sh" "$folder/vllm"
minor=$("$folder/vllm/bin/python" -c 'import sys; print(sys.version_info.minor)')
if [ $# = 0 ]; then
  set -- sglang lmcache mooncake
  ((minor <= 13)) || { set -- sglang lmcache; echo "Mooncake 0.3.13 is left out: it has no build for Python 3.$minor"; }
fi

add() {  # add NAME PIP_ARGUMENTS...
  "$folder/vllm/bin/python" -m pip install --no-compile --no-warn-conflicts --upgrade --target "$folder/$1" "${@:2}"
}

# Their own requirements would bring CUDA. These are what they import beyond vLLM's.
for engine in "$@"; do
  case $engine in
    vllm) ;;
    sglang | sglang-*)
      version=${engine#sglang-}
      [ "$engine" != sglang ] || version=1.0.1
      add "$engine" --no-deps --python-version "3.$((minor < 13 ? minor : 13))" "sglang==$version"
      add "$engine" --no-deps orjson 'meteorjson<4' gguf pybase64 setproctitle uvloop zstandard soundfile==0.13.1
      add "$engine" IPython
      (cd "$folder/$engine" && rm -rf triton triton-* && ln -s ../vllm/interpreter/triton* .)
      ;;
    lmcache)
      add lmcache --no-deps lmcache==0.5.7.post1 sortedcontainers aiofile caio aiofiles nvtx redis \
        opentelemetry-exporter-prometheus==0.61b0
      ;;
    mooncake) add mooncake --no-deps mooncake-transfer-engine-non-cuda==0.3.13.post1 ;;
    mooncake-0.3.14) # It has only a CUDA build, which runs with LD_LIBRARY_PATH=FOLDER/mooncake-0.3.14/cuda.
      add "$engine" --no-deps mooncake-transfer-engine==0.3.14 nvidia-cuda-runtime-cu12
      micromamba create -q -y -p "$(realpath "$folder/$engine")/driver" --override-channels -c conda-forge 'cuda-driver-dev_linux-64=12.*'
      mkdir -p "$folder/$engine/cuda"
      ln -sf ../driver/targets/x86_64-linux/lib/stubs/libcuda.so "$folder/$engine/cuda/libcuda.so.1"
      ln -sf ../nvidia/cuda_runtime/lib/libcudart.so.12 "$folder/$engine/cuda/"
      ;;
    nixl) add nixl --no-deps nixl==1.6.0 nixl-cu13==1.6.0 ;; # It must match the CUDA of torch.
    routers) # Dynamo's runtime and vllm-router, in an environment of their own
      "$folder/vllm/bin/python" -m venv "$folder/routers"
      "$folder/routers/bin/pip" install --no-compile ai-dynamo-runtime==1.8.0 vllm-router==0.2.0
      ;;
    *)
      echo "$engine is none of vllm, sglang, lmcache, mooncake, mooncake-0.3.14, nixl and routers" >&2
      exit 2
      ;;
  esac
  echo "$engine is in $folder/$engine"
done

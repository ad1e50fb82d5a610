# Masters, nodes and the conductor:  docker build -f deploy/Dockerfile -t kvstore:0.3.0 .
# An engine with the connector:      the same with --build-arg BASE=YOUR_VLLM_IMAGE --target installed
ARG BASE=python:3.12-slim

FROM ${BASE} AS built
RUN apt-get update && apt-get install -y --no-install-recommends g++ liburing-dev
COPY pyproject.toml setup.py MANIFEST.in README.md LICENSE /source/
COPY cpp /source/cpp
COPY kvstore /source/kvstore
COPY proto /source/proto
RUN python3 -m pip wheel --no-deps --wheel-dir /wheels /source

FROM ${BASE} AS installed
COPY --from=built /wheels /wheels
RUN python3 -m pip install --no-cache-dir "$(echo /wheels/*.whl)[etcd,serve]"

FROM installed
ENTRYPOINT ["kvstore"]

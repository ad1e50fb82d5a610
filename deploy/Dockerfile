# Masters, nodes and the conductor:  docker build -f deploy/Dockerfile -t kvstore:0.3.0 .
# An engine with the connector:      the same with --build-arg BASE=YOUR_VLLM_IMAGE --target installed
# With --build-arg WHEEL=ready nothing is compiled: it takes what deploy/build_wheel.sh has put in dist/.
ARG BASE=python:3.12-slim
ARG WHEEL=compiled

FROM ${BASE} AS compiled
USER root
RUN apt-get update && apt-get install -y --no-install-recommends g++ liburing-dev
COPY pyproject.toml setup.py MANIFEST.in README.md LICENSE /source/
COPY cpp /source/cpp
COPY kvstore /source/kvstore
COPY proto /source/proto
RUN python3 -m pip wheel --no-deps --wheel-dir /wheels /source

FROM ${BASE} AS ready
USER root
COPY dist/*manylinux*.whl /dist/
# Of the wheels for several versions of Python, pip picks the one for this image.
RUN python3 -m pip download --no-index --no-deps --find-links /dist --dest /wheels llm-kvstore

FROM ${WHEEL} AS wheel

FROM ${BASE} AS installed
COPY --from=wheel /wheels /wheels
RUN python3 -m pip install --no-cache-dir "$(echo /wheels/*.whl)[etcd,serve]"

FROM installed
ENTRYPOINT ["kvstore"]

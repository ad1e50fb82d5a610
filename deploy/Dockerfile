# Masters, nodes and the conductor:  docker build -f deploy/Dockerfile -t kvstore:0.6.0 .
# An engine with the connector:      the same with --build-arg BASE=YOUR_VLLM_IMAGE --target installed
# If that image runs as a user other than root, name it by --build-arg BASE_USER=NAME.
# With --build-arg WHEEL=ready nothing is compiled: it takes what deploy/build_wheel.sh has put in dist/.
# An RDMA NIC needs UCX 1.16 or later, which Debian has from 13 (trixie) on.
ARG BASE=python:3.15-slim-trixie

FROM ${BASE} AS built
ARG WHEEL=compile
USER root
# .dockerignore says what this takes.
COPY . /source
# Of the ready wheels for several versions of Python, pip picks the one for this image.
# A distribution's Python has its headers in a package of their own.
RUN case "$WHEEL" in \
      ready) python3 -m pip download --no-index --no-deps --find-links /source/dist --dest /wheels llm-kvstore ;; \
      compile) include=$(python3 -c 'import sysconfig; print(sysconfig.get_path("include"))') && \
        headers=$([ -e "$include/Python.h" ] || echo "$(basename "$include")-dev") && \
        apt-get update && apt-get install -y --no-install-recommends g++ liburing-dev $headers && \
        python3 -m pip wheel --no-deps --wheel-dir /wheels /source ;; \
      *) echo "WHEEL is $WHEEL; use compile or ready" >&2; exit 2 ;; \
    esac

# Every package that the base has keeps its version, and pip fails if kvstore cannot run with them.
FROM ${BASE} AS installed
ARG BASE_USER=root
USER root
COPY --from=built /wheels /wheels
RUN python3 -m pip list --disable-pip-version-check --format=freeze --exclude llm-kvstore >/wheels/kept.txt && \
    python3 -m pip install --no-cache-dir --constraint /wheels/kept.txt "$(echo /wheels/*.whl)[etcd,serve]"
USER ${BASE_USER}

# Engines' images bring their own UCX, so only this one gets the distribution's.
FROM installed
USER root
RUN apt-get update && apt-get install -y --no-install-recommends libucx0 ibverbs-providers && \
    rm -rf /var/lib/apt/lists/*
ENTRYPOINT ["kvstore"]

# The parts of .ci/long, side by side.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        part: [tables, engines, between, peers, soaks, races, drill, simulation, versions, hosts, rdma, kubernetes, wheel, packages, aarch64]
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 8g # The tests make network namespaces and mounts.
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The releases are built from the history.
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: bash .ci/long ${{ matrix.part }}

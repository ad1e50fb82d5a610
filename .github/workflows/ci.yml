# The parts of .ci/run, side by side.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [python, native, engines]
    container:
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 8g # The tests make network namespaces and mounts.
    env:
      KVSTORE_CI_CACHE: /var/cache/kvstore-ci
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The latest release is built from the history.
      - run: git config --global --add safe.directory "$PWD"
      - id: cache
        shell: bash
        run: source .ci/run && echo "key=$(cache_key ${{ matrix.part }})" >>"$GITHUB_OUTPUT"
      - uses: actions/cache@v4
        if: matrix.part != 'native'
        with:
          path: ${{ env.KVSTORE_CI_CACHE }}
          key: ${{ steps.cache.outputs.key }}
      - run: bash .ci/run ${{ matrix.part }}

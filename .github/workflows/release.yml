# Builds the wheels and the image of a tag, as artifacts of the run. It publishes nothing.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  wheel:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        python: ["3.10", "3.11", "3.12", "3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: bash deploy/build_wheel.sh ${{ matrix.python }}
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-${{ runner.arch }}-${{ matrix.python }}
          path: dist/*.whl

  image:
    needs: wheel
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          pattern: wheel-${{ runner.arch }}-*
          merge-multiple: true
          path: dist
      - run: |
          image="kvstore:${GITHUB_REF_NAME#v}"
          docker build -f deploy/Dockerfile --build-arg WHEEL=ready -t "$image" .
          docker run --rm "$image" demo
          docker save "$image" --output image.tar
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ runner.arch }}
          path: image.tar

name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1,4"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # Together, these jobs run the default targets of .ci/run.
  linux:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    strategy:
      fail-fast: false
      matrix:
        targets: [swarm site test, test-slow, test-daemons]
    uses: ./.github/workflows/linux.yml
    with:
      targets: ${{ matrix.targets }}
      minutes: 45

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make swarm PYTHON=python ARGS="--peers 2 --rounds 2 --device cpu"
      - run: make test-portable PYTHON=python EXPECTED_SKIPS="reads /proc|no disk can be mounted"

  # Together, these jobs run `make test-all test-release`.
  long:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        targets: [lint test-all-virtual, test-all-realtime, test-release]
    uses: ./.github/workflows/linux.yml
    with:
      targets: ${{ matrix.targets }}
      minutes: 150

  stacks:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        stack: [oldest, newest, notebook]
    env:
      UV_TORCH_BACKEND: cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: astral-sh/setup-uv@v7
        with:
          enable-cache: true
          cache-suffix: ${{ matrix.stack }}
      - run: python3 tests/installations/run.py ${{ matrix.stack }} --expected-skips='^$'

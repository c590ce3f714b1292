name: Linux

on:
  workflow_call:
    inputs:
      targets:
        description: The arguments of .ci/run
        type: string
        required: true
      minutes:
        description: The time limit
        type: number
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    # The tests mount disks and create network namespaces.
    container:
      image: python:3.15-bookworm
      options: --privileged --init --shm-size 1g
    env:
      # pip prefers the "+cpu" build of the pinned torch from this index to the CUDA build from PyPI.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      PIP_CACHE_DIR: /var/cache/pip
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: /var/cache/pip
          key: pip-${{ runner.os }}-${{ hashFiles('constraints.txt') }}
          restore-keys: pip-${{ runner.os }}-
      # .ci/run installs `docker compose` from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - run: .ci/run ${{ inputs.targets }}
      - name: Check that torch is the CPU build
        run: .venv/bin/python -c "import torch; assert torch.version.cuda is None"

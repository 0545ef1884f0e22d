# Runs each stage of .ci/run as a job, and `make test` on macOS.
# Checked with actionlint, but it has not run on GitHub yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  stage:
    name: ${{ matrix.stage }} ${{ matrix.tests }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        stage:
          - lint
          - test
          - check
          - test-ui
          - test-pythons
          - sdks
          - compose-recipe
          - long-cluster
          - long-backup
          - long-simulation
          - long-sdk
          - long-interfaces
          - long-conformance
          - long-deploy
        include:
          # The longest stage that every commit needs runs as two jobs.
          - { stage: test-all, tests: "-k 'system or simulation or integrations'" }
          - { stage: test-all, tests: "-k 'not (system or simulation or integrations)'" }
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          # The last version is the default. The others are for test-pythons.
          python-version: |
            3.15
            3.13
            3.11
          cache: pip
          cache-dependency-path: constraints.txt
      # The tests install Helm, SeaweedFS and MinIO from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # The test of a full disk mounts a small file system, which Ubuntu forbids by default.
      - name: Allow unprivileged user namespaces
        run: sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run ${{ matrix.stage }}
        env:
          TESTS: ${{ matrix.tests }}

  macos:
    name: test (macOS)
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make demo test

# Runs each stage of .ci/run as a job. Checked with actionlint, but it has not run on GitHub yet.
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
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, test, check, test-ui, test-pythons, sdks, compose, test-all, test-slow]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          # The last version is the default. The other one is for test-pythons.
          python-version: |
            3.15
            3.11
          cache: pip
          cache-dependency-path: constraints.txt
      - run: .ci/run ${{ matrix.stage }}

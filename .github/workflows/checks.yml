name: Checks

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    name: ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install uv
      - name: Test the platform, the signature rules and the core
        run: uv run --locked pytest tests/platforms tests/test_signatures.py tests/core
      - name: Run the quick checks
        if: runner.os == 'macOS'
        run: uv run nox
      - name: Run all checks
        if: runner.os == 'Linux'
        run: uv run nox -s full

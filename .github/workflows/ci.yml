name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  checks:
    # The tests in virtual machines need a C library that is not newer than that of Debian 12.
    runs-on: ubuntu-22.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      # The tests create network namespaces, and the script installs packages.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" bash .ci/run </dev/null

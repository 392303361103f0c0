name: pull request
on:
  pull_request:
  push:
    branches: [main]
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true
env:
  KVORUM_TEST_TOOLS: required
jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        command: [test, lint]
    steps:
      - uses: actions/checkout@v4
      # The tests download PostgreSQL, which needs current package lists.
      - run: sudo apt-get update -q
      - run: ./dev ${{ matrix.command }}

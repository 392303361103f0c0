name: nightly
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      # All the parts of ./dev nightly, in groups that fit a job's time.
      matrix:
        parts:
          - docs crates collections clients queries cache s3 sinks monitoring console gpu engines
          - splits scale soak
          - faults compat chaos
          - planted
          - packages
    steps:
      - uses: actions/checkout@v4
        with:
          # ./dev compat builds the last release.
          fetch-depth: 0
      # Some parts make namespaces.
      - run: sudo -E env "PATH=$PATH" ./dev nightly ${{ matrix.parts }}
        env:
          CARGO_TARGET_DIR: ${{ runner.temp }}/target
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ strategy.job-index }}
          path: ${{ runner.temp }}/target/nightly

name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  packages:
    # The oldest system that the packages are to run on.
    runs-on: ubuntu-22.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - run: ./dev release "$GITHUB_REF_NAME"
        env:
          CARGO_TARGET_DIR: ${{ runner.temp }}/target
      - uses: actions/upload-artifact@v4
        with:
          name: kvorum-${{ github.ref_name }}
          path: ${{ runner.temp }}/target/release-files

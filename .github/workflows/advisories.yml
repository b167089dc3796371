# Checks the dependencies against the RustSec database. The tests leave this out, because they must work offline.
name: advisories
on:
  push:
    branches: [main]
  pull_request:
  # New advisories appear without any change to this repository.
  schedule:
    - cron: "17 5 * * *"
permissions:
  contents: read
env:
  # Incremental compilation pays only from the second build on.
  CARGO_INCREMENTAL: "0"
jobs:
  advisories:
    runs-on: ubuntu-latest
    container: rust:1.100-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: cargo xtask dependencies --advisories

# The same as on any other machine: all set-up is in the command itself.
name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
env:
  # Incremental compilation pays only from the second build on.
  CARGO_INCREMENTAL: "0"
jobs:
  test:
    runs-on: ubuntu-latest
    strategy:
      fail-fast: false
      matrix:
        suite: [default, cluster, services, network, data, docker, monitoring, console, software, release, sim, vm]
    container:
      # Instructions are counted with this compiler; see tools/bench/instructions.json.
      image: rust:1.95-bookworm
      # Labs limit their containers. In a cgroup namespace of its own the job's processes would be where the kernel then
      # wants none (cgroup v2).
      options: --privileged --cgroupns=host
      # Tests start containers there, whose overlays cannot lie on the one that the job has as its root.
      volumes:
        - tmp:/tmp
        - var-tmp:/var/tmp
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup component add clippy rustfmt
      - run: cargo xtask test --strict --suite ${{ matrix.suite }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: test-times-${{ matrix.suite }}
          path: target/test-times.txt
          if-no-files-found: ignore
  arm64:
    runs-on: ubuntu-latest
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: apt-get update && apt-get install --yes gcc-aarch64-linux-gnu
      - run: cargo check --target aarch64-unknown-linux-gnu
        env:
          CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER: aarch64-linux-gnu-gcc

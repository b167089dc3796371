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
        suite: [default, cluster, services, network, data, docker, monitoring, console, software, examples, release, sim, vm]
    container:
      # Instructions are counted with this compiler; see tools/bench/instructions.json.
      image: rust:1.100-bookworm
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
  # The README's two commands.
  debian-13:
    runs-on: ubuntu-latest
    container:
      image: rust:1.100-trixie
      options: --privileged --cgroupns=host
      volumes:
        - tmp:/tmp
        - var-tmp:/var/tmp
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: cargo xtask demo
      - run: cargo xtask test
  # The same on Ubuntu itself, and then the packages as the only server of a cluster.
  ubuntu:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    defaults:
      run:
        shell: sudo --preserve-env bash -e {0}
    steps:
      - uses: actions/checkout@v4
      - name: Give root the toolchain
        shell: bash
        run: sudo ln -s "$HOME"/.cargo/bin/* /usr/local/bin
      - run: cargo xtask demo
      - run: cargo xtask test
      - run: cargo xtask deb --programs --quick target/lab && cargo xtask image
      - name: Serve a site
        run: |
          apt-get install --yes ./target/lab/*.deb
          address=$(hostname --all-ip-addresses | cut -d ' ' -f 1)
          cluster-manager init --advertise "$address"
          clusterctl context import /var/lib/cluster-manager/admin.json
          clusterctl cluster token --role worker --quiet | cluster-worker join --token - "$address:7100"
          clusterctl image load target/images/web.tar
          clusterctl service create --name web --publish 8080:80 web:1
          curl --fail --retry 10 --retry-all-errors "http://$address:8080/"
          clusterctl doctor
  arm64:
    runs-on: ubuntu-latest
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: cargo xtask deb --architecture arm64 --quick target/lab

# Publishes a release for each tag: the Debian packages, a standalone clusterctl, the install script and their checksums.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
env:
  # Incremental compilation pays only from the second build on.
  CARGO_INCREMENTAL: "0"
  # `cluster init` and `node add` download the servers' packages from the release that their program belongs to.
  CLUSTERCTL_RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
jobs:
  linux:
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    container: rust:1.100-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: cargo xtask deb
      - name: Check that the tag names this version
        run: test "$(target/release/clusterctl --version)" = "clusterctl ${GITHUB_REF_NAME#v}"
      - run: |
          mkdir dist
          cp target/debian/*.deb dist
          strip -o dist/clusterctl-linux-${{ matrix.architecture }} target/release/clusterctl
      - uses: actions/upload-artifact@v4
        with:
          name: linux-${{ matrix.architecture }}
          path: dist
  macos:
    strategy:
      matrix:
        include:
          - {architecture: amd64, target: x86_64-apple-darwin}
          - {architecture: arm64, target: aarch64-apple-darwin}
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100 --profile minimal --target ${{ matrix.target }}
      - run: cargo +1.100 build --release --locked --package cluster-ctl --target ${{ matrix.target }}
      - run: |
          mkdir dist
          cp target/${{ matrix.target }}/release/clusterctl dist/clusterctl-macos-${{ matrix.architecture }}
      - uses: actions/upload-artifact@v4
        with:
          name: macos-${{ matrix.architecture }}
          path: dist
  publish:
    needs: [linux, macos]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - run: sed "s|^    default_url=$|&$CLUSTERCTL_RELEASE_URL|" deploy/install.sh >dist/install.sh
      - run: cd dist && sha256sum -- * >../SHA256SUMS && mv ../SHA256SUMS .
      - run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --notes "CHANGELOG.md lists the changes."
        env:
          GH_TOKEN: ${{ github.token }}

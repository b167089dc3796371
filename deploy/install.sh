#!/bin/sh
# Installs the program clusterctl of a release on Linux or macOS. The servers get their packages from
# `clusterctl cluster init`.
#
# CLUSTERCTL_RELEASE_URL  the address of the release; the release workflow sets the default below
# CLUSTERCTL_INSTALL_DIR  the destination; by default /usr/local/bin if it is writable, or else ~/.local/bin
set -eu

fail() {
    echo "install.sh: $1" >&2
    exit 1
}

download() {
    curl --fail --silent --show-error --location --proto-redir =https --output "$downloads/$1" "$url/$1" ||
        fail "cannot download $url/$1"
}

checksum() {
    if command -v sha256sum >/dev/null; then sha256sum; else shasum -a 256; fi <"$1" | cut -d ' ' -f 1
}

# Everything is in a function, so that a download of this script that is cut short runs nothing.
main() {
    default_url=
    url=${CLUSTERCTL_RELEASE_URL:-$default_url}
    url=${url%/}
    case $url in
    http://*@*) fail "$url is not an https address" ;;
    https://* | http://127.0.0.1:*) ;;
    '') fail "this copy belongs to no release: set CLUSTERCTL_RELEASE_URL to the address of one" ;;
    *) fail "$url is not an https address" ;;
    esac
    case $(uname -s) in
    Linux) system=linux ;;
    Darwin) system=macos ;;
    *) fail "there is no clusterctl for $(uname -s); on Windows, use WSL" ;;
    esac
    case $(uname -m) in
    x86_64 | amd64) file=clusterctl-$system-amd64 ;;
    aarch64 | arm64) file=clusterctl-$system-arm64 ;;
    *) fail "there is no clusterctl for $(uname -m)" ;;
    esac
    if [ -w /usr/local/bin ]; then default_dir=/usr/local/bin; else default_dir=$HOME/.local/bin; fi
    dir=${CLUSTERCTL_INSTALL_DIR:-$default_dir}

    # The last step is a rename within one file system, so an installed clusterctl is replaced completely or not at all.
    { mkdir -p "$dir" && downloads=$(mktemp -d "$dir/.clusterctl.XXXXXX"); } ||
        fail "cannot write to $dir: choose another directory with CLUSTERCTL_INSTALL_DIR"
    trap 'rm -rf "$downloads"' EXIT
    trap 'exit 1' HUP INT TERM
    download SHA256SUMS
    download "$file"
    grep -Fqx "$(checksum "$downloads/$file")  $file" "$downloads/SHA256SUMS" ||
        fail "$file does not match SHA256SUMS; nothing was installed"
    chmod 755 "$downloads/$file"
    version=$("$downloads/$file" --version) || fail "$file does not run on this machine; nothing was installed"
    mv "$downloads/$file" "$dir/clusterctl"
    echo "$version is installed as $dir/clusterctl"
    case :$PATH: in
    *:"$dir":*) ;;
    *) echo "add $dir to your PATH" ;;
    esac
}

main

#!/bin/sh
# Makes packages for Red Hat Enterprise Linux 9 and its relatives of those for Debian:
#   from-deb.sh FOLDER DEB...
#
# Same programs, same paths, same settings. What only Debian has a use for is left out. Needs dpkg-deb and rpmbuild
# (on Debian, the package rpm).
set -eu

here=$(cd "$(dirname "$0")" && pwd)
if [ $# -lt 2 ]; then
    echo "usage: from-deb.sh FOLDER DEB..." >&2
    exit 2
fi
mkdir -p "$1"
folder=$(cd "$1" && pwd)
shift

# A scriptlet of rpm gets how many versions stay installed; scripts of Debian are told what happens.
# The ones here need nothing that Red Hat does not have.
scriptlets() {
    case $1 in
    cluster-manager) units="cluster-manager.service" ;;
    # systemd stops the worker first. In this order, the worker knows that its containers stop too.
    cluster-worker) units="cluster-containers.service cluster-worker.service" ;;
    *) return 0 ;;
    esac
    cat << EOF
%post
if [ -f /usr/lib/sysusers.d/$1.conf ]; then systemd-sysusers $1.conf || :; fi
systemd-tmpfiles --create $1.conf || :
if [ -d /run/systemd/system ]; then
    [ $1 != cluster-worker ] ||
        /usr/lib/systemd/systemd-sysctl --prefix=/vm/max_map_count --prefix=/fs/inotify || :
    systemctl daemon-reload || :
    [ "\$1" -lt 2 ] || systemctl try-restart $1.service || :
fi

%preun
if [ "\$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl disable $1.service || :
    systemctl stop $units || :
fi

%postun
[ "\$1" = 0 ] || exit 0
set -- remove
EOF
    sed 1d "$here/../debian/$1/postrm" | sed 's/%/%%/g'
}

for deb in "$@"; do
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    name=$(dpkg-deb --field "$deb" Package)
    version=$(dpkg-deb --field "$deb" Version)
    dpkg-deb --extract "$deb" "$work/files"
    (
        cd "$work/files"
        rm -rf usr/share/lintian usr/share/doc etc/needrestart etc/apparmor.d
        find . -depth -type d -empty -delete
        # Tokens and passwords of proxies may be in there.
        find etc/default -type f -exec chmod 640 {} + 2> /dev/null || :
        find . ! -type d | sed 's/^\.//' | while read -r file; do
            case $file in
            /etc/*) echo "%config(noreplace) \"$file\"" ;;
            *) echo "\"$file\"" ;;
            esac
        done > "$work/list"
    )
    {
        echo "Name: $name"
        echo "Version: ${version%-*}"
        echo "Release: ${version##*-}"
        echo "Summary: $(dpkg-deb --field "$deb" Description | head -n 1)"
        echo "License: Apache-2.0"
        case $name in
        cluster-manager) printf '%s\n' "Requires: systemd" "Recommends: openssh-clients, restic" ;;
        cluster-worker) printf '%s\n' "Requires: systemd, nftables, iproute" \
            "Recommends: btrfs-progs, e2fsprogs, openssh-clients, restic, rsync" ;;
        esac
        echo "%description"
        dpkg-deb --field "$deb" Description | sed -e 1d -e 's/^ //' -e 's/^\.$//'
        echo "%install"
        echo "cp -a $work/files/. %{buildroot}/"
        echo "%files -f $work/list"
        scriptlets "$name"
    } > "$work/$name.spec"
    rpmbuild -bb --quiet --define "_topdir $work/build" --define "_rpmdir $folder" \
        --define "_rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm" \
        --define "_build_id_links none" --define "debug_package %{nil}" \
        --define "__os_install_post %{nil}" --define "_buildhost localhost" \
        "$work/$name.spec"
    rm -rf "$work"
    trap - EXIT
    ls "$folder/$name"-*.rpm
done

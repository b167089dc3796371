#!/bin/sh
# Cuts the power of machines, which get no chance to shut down: power-cut.sh MACHINE... | --all
#
# `vagrant halt --force` cannot do this with libvirt, where it presses the power button. This script
# calls the provider with the ids that Vagrant keeps in .vagrant/. `vagrant up` restores the power.
set -eu

usage() {
    echo "usage: power-cut.sh MACHINE... | power-cut.sh --all" >&2
    exit 2
}

[ $# -gt 0 ] || usage
cd "$(dirname "$0")"

# All names are resolved first, so that a wrong name cuts nothing.
if [ "$*" = --all ]; then
    set -- .vagrant/machines/*/*/id
    if [ ! -f "$1" ]; then
        echo "power-cut.sh: there are no machines: run \`vagrant up\` first" >&2
        exit 1
    fi
else
    for machine in "$@"; do
        shift
        for id_file in ".vagrant/machines/$machine"/*/id; do
            if [ ! -f "$id_file" ]; then
                echo "power-cut.sh: there is no machine '$machine': see \`vagrant status\`" >&2
                exit 1
            fi
            set -- "$@" "$id_file"
        done
    done
fi

# A machine that is already off is an error, but it does not save the others.
status=0
for id_file in "$@"; do
    machine=$(echo "$id_file" | cut -d / -f 3)
    provider=$(echo "$id_file" | cut -d / -f 4)
    id=$(cat "$id_file")
    if case $provider in
        libvirt) virsh --quiet --connect "${LIBVIRT_DEFAULT_URI:-qemu:///system}" destroy "$id" ;;
        virtualbox) VBoxManage controlvm "$id" poweroff ;;
        *) false ;;
        esac then
        echo "$machine has lost power"
    else
        echo "power-cut.sh: failed to cut the power of $machine (provider $provider)" >&2
        status=1
    fi
done
exit $status

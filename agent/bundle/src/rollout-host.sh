#!/bin/sh
# The part of `rollout` that runs on each host, as root, in a temporary directory with the archives and the package.
#
#   rollout.host ACTION broker|prometheus|nodes ARCHIVE... [OPTION...]
#
#   check     changes nothing. It prints `version:`, `package:` if the package would be installed, `unhealthy:` for each
#             failing node, and a line that begins with `would` for each pending change
#   upgrade   installs the package, and the bundles if it rejects the old topology. Then it waits until the nodes are healthy
#   set-up    installs the package and the bundles
#   install   installs the bundles
set -eu

action=$1 kind=$2
shift 2
package=$(find . -name packetboat.deb -o -name packetboat.rpm)

fail() {
    echo "error: $*" >&2
    exit 1
}

# version_of PROGRAM
version_of() {
    "$1" --version | cut -d ' ' -f 2
}

# Sets `new_binary`, `new_release` and `is_configured`, and `old_release` if this kind of package is installed.
inspect_package() {
    # /tmp often forbids executing programs.
    unpacked=$(mktemp -d /var/lib/packetboat-rollout.XXXXXX)
    trap 'rm -rf "$unpacked"' EXIT
    trap 'exit 1' HUP INT PIPE TERM
    new_binary=$unpacked/usr/bin/packetboat
    is_configured=true

    case $package in
        *.rpm)
            new_release=$(rpm --query --queryformat '%{VERSION}-%{RELEASE}' --package "$package") &&
                rpm2archive - <"$package" | tar -xzf - -C "$unpacked"
            old_release=$(rpm --query --queryformat '%{VERSION}-%{RELEASE}' packetboat 2>/dev/null) || old_release=''
            ;;
        *)
            new_release=$(dpkg-deb --field "$package" Version) && dpkg-deb --extract "$package" "$unpacked"
            old_release=$(dpkg-query --show --showformat '${db:Status-Status} ${Version}' packetboat 2>/dev/null |
                sed -n '/^config-files\|^not-installed/!s/^[^ ]* //p')
            dpkg-query --status packetboat 2>/dev/null | grep -q '^Status: .* installed$' || is_configured=false
            ;;
    esac
    "$new_binary" --version >/dev/null 2>&1 ||
        fail "the package is damaged, or not for this system; roll out to this host separately, with its own --package"
}

check_nodes() {
    version=none
    ! command -v packetboat >/dev/null || version=$(version_of packetboat)
    echo "version: $version"

    program=packetboat
    if [ -n "$package" ]; then
        inspect_package
        program=$new_binary
        check_package
    elif [ "$version" = none ]; then
        fail "this host lacks Packetboat, so add --package FILE"
    fi
    "$program" bundle install --dry-run "$@"
}

check_package() {
    new_version=$(version_of "$new_binary")
    if [ "$version" != none ] && [ -z "$old_release" ]; then
        [ "$version" = "$new_version" ] || fail "Packetboat was not installed from such a package here; upgrade it by hand"
    elif ! printf '%s\n' "$old_release" "$new_release" | sort -V -C; then
        fail "$old_release is installed, which is newer than the package. The upgrade guide describes a rollback"
    elif [ "$old_release" != "$new_release" ] || ! $is_configured || ! cmp -s "$new_binary" /usr/bin/packetboat; then
        ! apt-mark showhold 2>/dev/null | grep -qx packetboat || fail "the package is on hold; run: apt-mark unhold packetboat"
        echo "package: $new_version"
    fi

    # The new release may reject the installed topology, which `upgrade` then replaces.
    if [ "$version" != none ] && ! "$new_binary" bundle health >/dev/null 2>&1; then
        packetboat bundle health 2>&1 | sed 's/^\(packetboat: \)\{0,1\}/unhealthy: /'
    fi
}

install_package() {
    inspect_package
    case $package:$old_release in
        *.rpm:"$new_release") dnf reinstall -y "$package" ;;
        *.rpm:*) dnf install -y "$package" ;;
        *)
            # A host without a mirror may already have the dependencies.
            apt-get -qq update || true
            DEBIAN_FRONTEND=noninteractive apt-get -qq install --reinstall -o APT::Sandbox::User=root \
                -o DPkg::Lock::Timeout=120 -o Dpkg::Options::=--force-confold "$package"
            ;;
    esac
}

# The servers' bundles contain their installation scripts.
[ "$kind" = nodes ] || tar -xf "$1" install

case $kind:$action in
    nodes:check) check_nodes "$@" ;;
    nodes:upgrade)
        install_package
        packetboat topology check /etc/packetboat/topology.yaml >/dev/null 2>&1 || packetboat bundle install "$@"
        case " $* " in
            *' --ignore-connection-errors '*) packetboat bundle health --wait --ignore-connection-errors ;;
            *) packetboat bundle health --wait ;;
        esac
        ;;
    nodes:set-up)
        install_package
        packetboat bundle install "$@"
        ;;
    nodes:install) packetboat bundle install "$@" ;;
    *:check) sh ./install "$@" --dry-run ;;
    *:install) sh ./install "$@" ;;
esac

#!/bin/sh
# Installs a Packetboat bundle on a RabbitMQ 3 or 4 host. Run it as root, and again whenever the bundle changes:
#
#   tar -xf BUNDLE install && ./install BUNDLE [--adopt] [--dry-run]
#
# It changes only what the bundle owns, and checks everything before the first change. With --adopt, it takes over
# the users and files that it would otherwise refuse to replace.
#
# shellcheck disable=SC1091,SC2154 # The bundle's `variables` file sets the values that depend on the topology.
set -eu

# Unpacks the bundle into a temporary directory, and changes to it.
unpack_bundle() {
    extract_archive
    [ -f "$work/definitions.json" ] || fail "$bundle is not a broker's bundle"
    case $- in
        *s*) ;; # The shell reads this script from a pipe.
        *) cmp -s "$0" "$work/install" || fail "$0 is from another bundle; run: tar -xf $bundle install" ;;
    esac

    # rabbitmqctl reads its input from here.
    chgrp rabbitmq "$work"
    chmod 0750 "$work"
    cd "$work"
}

# refuse REASON: records a reason to stop unless --adopt is given.
refuse() {
    printf '%s\n' "$1" >>refusals
}

stop_if_refused() {
    if [ -s errors ]; then
        sed 's/^/error: /' errors >&2
        echo "Nothing was changed." >&2
        exit 1
    fi

    [ -s refusals ] || return 0
    if $adopt; then
        sed 's/^/Overridden by --adopt: /' refusals
        return
    fi
    sed 's/^/error: /' refusals >&2
    echo "Nothing was changed. If this is the right bundle for this broker, install it with --adopt to override these checks." >&2
    exit 1
}

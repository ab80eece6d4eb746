#!/bin/sh
# Installs the bundles in this directory over SSH, on each host that does not have its current bundles yet.
#
# Usage: rollout [OPTION...] [HOST...]
#
#   HOST...            install only on these hosts, even if they are up to date
#   --all              install on all hosts, even if they are up to date
#   --skip HOST        leave out a host, for example because it is down; repeatable
#   --package FILE     first install this Debian or RPM package on the hosts that lack Packetboat
#   --prometheus HOST  the host that gets the Prometheus bundle; later runs remember it
#   --user USER        log in as USER and use sudo, instead of logging in as root
#   --dry-run          only list the hosts
#   --adopt            let the brokers and Prometheus replace users and certificates that these bundles do not own
#   --allow-loss, --ignore-connection-errors
#                      as for `packetboat bundle install`
#
# `packetboat bundle create` replaces this file.
# shellcheck disable=SC2317 # `visit` calls the functions that the generated lines name.
set -eu

directory=$(dirname "$0")
topology=@TOPOLOGY@
known_hosts='@HOSTS@'
manual_archives='@MANUAL_ARCHIVES@'
selected_hosts='' skipped_hosts='' failed_hosts=''
package='' server_options='' node_options=''
user=root installs_all=false is_dry_run=false has_visited=false
prometheus_host=$(cat "$directory/installed/prometheus-host" 2>/dev/null || true)

fail() {
    echo "error: $*" >&2
    exit 1
}

# contains LIST WORD
contains() {
    case " $1 " in *" $2 "*) return 0 ;; esac
    return 1
}

# run_as_root HOST COMMANDS: runs them in a temporary directory. They must not contain a single quote.
run_as_root() {
    sudo='sudo -n'
    [ "$user" != root ] || sudo=''
    # shellcheck disable=SC2016 # The host expands it.
    enter_directory='work=$(mktemp -d); trap "rm -rf $work" EXIT; cd "$work"'
    ssh -l "$user" -o ConnectTimeout=20 -o ServerAliveInterval=15 -- "$1" "$sudo sh -ec '$enter_directory; $2'"
}

# install_server HOST ARCHIVE
install_server() {
    run_as_root "$1" "cat >$2; tar -xf $2 install; sh ./install $2 $server_options </dev/null" <"$directory/$2"
}

# install_package HOST
install_package() {
    case $package in
        *.rpm) commands='cat >packetboat.rpm; dnf install -y ./packetboat.rpm' ;;
        *) commands='cat >packetboat.deb; chmod a+rx . packetboat.deb; apt-get -qq update </dev/null
            DEBIAN_FRONTEND=noninteractive apt-get -qq install ./packetboat.deb </dev/null' ;;
    esac
    run_as_root "$1" "command -v packetboat >/dev/null && exit; $commands" <"$package"
}

# install_nodes HOST ARCHIVE...
install_nodes() {
    node_host=$1
    shift
    [ -z "$package" ] || install_package "$node_host" || return

    tar -cf - -C "$directory" "$@" | run_as_root "$node_host" "
        command -v packetboat >/dev/null || { echo error: this host lacks Packetboat, so add --package FILE >&2; exit 1; }
        tar -xmof -
        packetboat bundle install $* $node_options"
}

# visit FUNCTION HOST DIGEST ARCHIVE...: calls the function unless the host has these archives already.
visit() {
    install=$1 host=$2 digest=$3
    shift 3
    record=$directory/installed/${host}_$1

    if [ -z "$host" ] || contains "$skipped_hosts" "$host"; then
        return 0
    elif [ -n "$selected_hosts" ]; then
        contains "$selected_hosts" "$host" || return 0
    elif ! $installs_all && [ "$(cat "$record" 2>/dev/null)" = "$digest" ]; then
        return 0
    fi

    echo "==> $host: $*"
    has_visited=true
    ! $is_dry_run || return 0
    rm -f "$record"
    # A node that has moved here must be installed again if it moves back.
    [ "$install" != install_nodes ] || rm -f "$directory"/installed/*_"$1"
    if "$install" "$host" "$@"; then
        printf %s "$digest" >"$record"
    else
        failed_hosts="$failed_hosts $host"
    fi
}

# The hosts of a later stage depend on those of the earlier stages.
stop_after_failures() {
    [ -z "$failed_hosts" ] || fail "the rollout is incomplete, because it failed on$failed_hosts. Fix the cause and run it again, or add --skip HOST"
}

while [ $# != 0 ]; do
    case $1 in
        --skip | --package | --prometheus | --user) [ $# -gt 1 ] || fail "$1 needs a value" ;;
    esac
    case $1 in
        --all) installs_all=true ;;
        --skip) skipped_hosts="$skipped_hosts $2" && shift ;;
        --package) package=$2 && shift ;;
        --prometheus) prometheus_host=$2 && shift ;;
        --user) user=$2 && shift ;;
        --dry-run) is_dry_run=true ;;
        --adopt) server_options=$1 ;;
        --allow-loss | --ignore-connection-errors) node_options="$node_options $1" ;;
        -h | --help) sed -n '2,15s/^# \{0,1\}//p' "$0" && exit ;;
        -*) fail "unknown option $1; see $0 --help" ;;
        *) selected_hosts="$selected_hosts $1" ;;
    esac
    shift
done
if [ -f "$topology" ] && ! cmp -s "$topology" "$directory/rollout.topology"; then
    fail "$topology has changed since these bundles were created; run packetboat bundle create first"
fi
[ -z "$package" ] || [ -f "$package" ] || fail "the package $package does not exist"
for host in $selected_hosts $skipped_hosts; do
    contains "$known_hosts $prometheus_host" "$host" || fail "no bundle is for $host; the hosts are: $known_hosts"
done

mkdir -p "$directory/installed"
$is_dry_run || echo "$prometheus_host" >"$directory/installed/prometheus-host"

# @STAGES@
# @PROMETHEUS@

stop_after_failures
[ -n "$prometheus_host" ] || echo "note: the Prometheus bundle was left out; to include it, add --prometheus HOST"
[ -z "$manual_archives" ] || fail "the topology names no host for $manual_archives; install them by hand"
$has_visited || echo "No host has pending changes."
$is_dry_run || echo "The rollout is complete${skipped_hosts:+, except on$skipped_hosts}${selected_hosts:+ on$selected_hosts}."

#!/bin/sh
# Installs the bundles in this directory over SSH. It first asks every host for its version and its pending changes,
# and changes nothing if one of them would refuse.
#
# Usage: rollout [OPTION...] [HOST...]
#
#   HOST...            install only on these hosts, even if they are up to date
#   --all              install on all hosts, even if they are up to date
#   --skip HOST        leave out a host, for example because it is down; repeatable
#   --package FILE     also install this Debian or RPM package on the nodes' hosts, or upgrade them to it
#   --prometheus HOST  the host that gets the Prometheus bundle; later runs remember it
#   --user USER        log in as USER and use sudo, instead of logging in as root
#   --dry-run          only check the hosts, and print the summary
#   --adopt            let the brokers and Prometheus replace users and certificates that these bundles do not own
#   --allow-loss, --ignore-connection-errors
#                      as for `packetboat bundle install`. The latter also upgrades nodes whose links are down
#
# `packetboat bundle create` replaces this file.
set -eu

directory=$(dirname "$0")
topology=@TOPOLOGY@
bundle_version=@VERSION@
known_hosts='@HOSTS@'
upgrade_order='@UPGRADE_ORDER@'
manual_archives='@MANUAL_ARCHIVES@'
databases='@DATABASES@'
selected_hosts='' skipped_hosts='' failed_hosts='' refusing_hosts='' pending_archives='' checked_archives='' changed_logins=''
package='' server_options='' node_options=''
user=root installs_all=false is_dry_run=false
prometheus_host=$(cat "$directory/installed/prometheus-host" 2>/dev/null || true)

# Each line is a step: its stage, the kind of its host, the host, the archives of the servers that the host connects to,
# and its own archives. The hosts of a stage depend on those of the earlier stages.
list_steps() {
    cat <<STEPS
@STEPS@
STEPS
}

fail() {
    echo "error: $*" >&2
    exit 1
}

# contains LIST WORD
contains() {
    case " $1 " in *" $2 "*) return 0 ;; esac
    return 1
}

# on_host ACTION OPTIONS: sends the archives of the current step to its host, and runs `rollout.host` there as root.
on_host() {
    files="rollout.host $archives"
    [ "$kind" != nodes ] || [ "$1" = install ] || files="$files $package_link"

    sudo='sudo -n'
    [ "$user" != root ] || sudo=''
    # shellcheck disable=SC2016 # The host expands it.
    unpack='work=$(mktemp -d); trap "rm -rf $work" EXIT; cd "$work"; tar -xmof -'
    # shellcheck disable=SC2086 # The file names contain no spaces.
    tar -chf - -C "$work" $files | ssh -l "$user" -o ConnectTimeout=20 -o ServerAliveInterval=15 -- "$host" \
        "$sudo sh -ec '$unpack; sh rollout.host $1 $kind $archives $2 </dev/null'"
}

install_options() {
    if [ "$kind" = nodes ]; then echo "$node_options"; else echo "$server_options"; fi
}

# read_fact NAME: prints a value from the output of the current host's check.
read_fact() {
    sed -n "s/^$1: //p" "$work/output"
}

# A server may accept the current host's connections only once its own bundle is installed, so they cannot be tested yet.
waits_for_server() {
    for server in $(echo "$servers" | tr , ' '); do
        ! contains "$pending_archives" "$server" || return 0
    done
    return 1
}

# Prints the failed connections to databases, which no server's bundle will repair.
list_database_faults() {
    grep -E '^(FAULT|down) +upstream ' "$work/output" | while read -r label check address details; do
        ! contains "$databases" "$address" || echo "$label $check $address $details"
    done
}

# Runs the check on the host of the current step. Sets `plan`, and the `hidden_lines` of its output.
ask_host() {
    options=$(install_options)
    hidden_lines='version: |package: |unhealthy: |would |already up to date|checking |ok '
    is_excused=false
    if waits_for_server && ! contains "$options" --ignore-connection-errors; then
        is_excused=true
        options="$options --ignore-connection-errors"
        hidden_lines="$hidden_lines|(FAULT|down) +(upstream|reply queue|data queue|senders) |warning: .*(faults above|could not be tested)"
    fi

    plan='up to date'
    if ! on_host check "$options" >"$work/output" 2>&1; then
        plan=FAILS
    elif $is_excused && [ "$(read_fact version)" != none ] && list_database_faults | grep . >"$work/faults"; then
        plan=FAILS
        { sed 's/^/error: /' "$work/faults" && echo "To install it anyway, add --ignore-connection-errors"; } >>"$work/output"
    elif grep -q '^would ' "$work/output" || $installs_all || [ -n "$selected_hosts" ]; then
        plan='install the bundle'
    fi
}

# Adds the host of the current step to the summary, and to the lists of steps that follow.
record_answer() {
    [ "$plan" != FAILS ] || refusing_hosts="$refusing_hosts $host"
    checked_archives="$checked_archives $archives"
    changed_logins="$changed_logins $(sed -n 's/^planned: Changed the passcode of .\(.*\)., and .*/\1/p' "$work/output")"

    version=$(read_fact version) new_version=$(read_fact package)
    step="$stage $kind $host $servers $archives"
    case $plan:$version:$new_version in
        FAILS:* | 'up to date':*:) ;;
        *:none:?*)
            plan='install the package and the bundle'
            echo "$step" >>"$work/new"
            ;;
        *:*:?*)
            plan='upgrade, and install the bundle'
            echo "$step" | tee -a "$work/upgrades" >>"$work/changed"
            ;;
        *) echo "$step" >>"$work/changed" ;;
    esac
    ! grep -q '^would ' "$work/output" || pending_archives="$pending_archives $archives"
    read_fact unhealthy | sed "s/^/  $host: /" >>"$work/unhealthy"
    [ -z "$new_version" ] || package_version=$new_version

    printf '%-30s %-24s %s\n' "$host" "${version:-unknown}${new_version:+ -> $new_version}" "$plan"
    grep -Ev "^($hidden_lines)" "$work/output" | sed 's/^/    /'
}

check_hosts() {
    printf '%-30s %-24s %s\n' HOST VERSION PLAN
    list_steps >"$work/steps"
    while read -r stage kind host servers archives <&3; do
        [ "${host:--}" != - ] || continue
        ! contains "$skipped_hosts" "$host" || continue
        [ -z "$selected_hosts" ] || contains "$selected_hosts" "$host" || continue
        ask_host
        record_answer
    done 3<"$work/steps"
    echo

    for login in $changed_logins; do
        [ -z "$skipped_hosts$selected_hosts" ] || contains "$checked_archives" "$login.tar" ||
            echo "warning: the passcode of $login changes, so a host that is left out and uses it cannot deliver until it gets its bundle"
    done
    [ -n "$prometheus_host" ] ||
        echo "note: the alert rules, the scrape targets and Alertmanager's routes stay as they are; to include them, add --prometheus HOST"
    if [ -n "$package_version" ] && [ "$package_version" != "$bundle_version" ]; then
        echo "warning: the alert rules and Alertmanager's routes in these bundles are those of $bundle_version, not $package_version." \
            "To update them, install the package on this workstation too, and run packetboat bundle create"
    fi

    [ -z "$refusing_hosts" ] ||
        fail "nothing was changed, because the check failed on$refusing_hosts. Fix the cause and run it again, or add --skip HOST"
    if [ -s "$work/upgrades" ] && echo "$changed_logins" | grep -q '[^ ]'; then
        fail "nothing was changed, because nodes whose passcode changes could not be verified after their upgrade." \
            "Run the rollout without --package first"
    fi
    # Without upgrades, the pending bundles may be the repair.
    if [ -s "$work/unhealthy" ] && { [ -s "$work/upgrades" ] || [ -z "$pending_archives" ]; } &&
        ! contains "$node_options" --ignore-connection-errors; then
        cat "$work/unhealthy" >&2
        fail "nothing was changed, because an upgrade cannot be verified while these nodes are failing. Repair them first," \
            "which a rollout without --package may do, or add --skip HOST or --ignore-connection-errors"
    fi
}

# An upgraded site keeps its end-to-end acknowledgements only if the broker grants the private queue, and the consumers
# read it. The brokers therefore go first, and the sites last.
upgrade_hosts() {
    if [ -s "$work/upgrades" ]; then
        grep '^[0-9]* broker ' "$work/changed" >"$work/steps" || true
        install_steps
        sed -i '/^[0-9]* broker /d' "$work/changed"
    fi

    for host in $upgrade_order; do
        grep -F " nodes $host " "$work/upgrades" || true
    done >"$work/steps"
    while read -r stage kind host servers archives <&3; do
        echo "==> $host: upgrade"
        on_host upgrade "$node_options" ||
            fail "the upgrade failed on $host, so the remaining hosts were not changed. Fix the cause and run it again"
    done 3<"$work/steps"
}

stop_after_failures() {
    [ -z "$failed_hosts" ] || fail "the rollout is incomplete, because it failed on$failed_hosts. Fix the cause and run it again, or add --skip HOST"
}

# New hosts come first within a stage, because their readers report them as stalled until they have started.
install_bundles() {
    sort -s -k 1,1n "$work/new" "$work/changed" >"$work/steps"
    install_steps
}

install_steps() {
    previous_stage=''
    while read -r stage kind host servers archives <&3; do
        # Prometheus must watch the hosts that have succeeded.
        [ "$stage" = "$previous_stage" ] || [ "$kind" = prometheus ] || stop_after_failures
        previous_stage=$stage

        echo "==> $host: $archives"
        action=install
        ! grep -qF " nodes $host " "$work/new" || [ "$kind" != nodes ] || action=set-up
        on_host $action "$(install_options)" || failed_hosts="$failed_hosts $host"
    done 3<"$work/steps"
    stop_after_failures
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
        --allow-loss | --ignore-connection-errors) contains "$node_options" "$1" || node_options="$node_options $1" ;;
        -h | --help) sed -n '2,16s/^# \{0,1\}//p' "$0" && exit ;;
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

# This directory has the state of this run, and links to the files that the hosts get.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM
touch "$work/new" "$work/changed" "$work/upgrades" "$work/unhealthy"
ln -s "$(realpath "$directory")"/*.tar "$(realpath "$directory")/rollout.host" "$work"
package_version=''
case $package in
    '') package_link='' ;;
    *.rpm) package_link=packetboat.rpm ;;
    *) package_link=packetboat.deb ;;
esac
[ -z "$package" ] || ln -s "$(realpath "$package")" "$work/$package_link"

check_hosts
if $is_dry_run; then
    echo "Nothing was changed, because of --dry-run."
    exit
fi

mkdir -p "$directory/installed"
echo "$prometheus_host" >"$directory/installed/prometheus-host"
upgrade_hosts
install_bundles

[ -z "$manual_archives" ] || fail "the topology names no host for $manual_archives; install them by hand"
[ -s "$work/steps" ] || echo "No host has pending changes."
echo "The rollout is complete${skipped_hosts:+, except on$skipped_hosts}${selected_hosts:+ on$selected_hosts}."

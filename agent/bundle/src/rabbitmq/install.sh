# shellcheck shell=sh disable=SC1091,SC2034,SC2154
# Runs the checks, and then the changes.

preview() {
    awk -F '\t' '$1 == "version" { print "version: RabbitMQ " $2 }' state
    preview_files
    if [ -s removals ] || $has_disconnects || ! grep -qF '"users":[],"permissions":[]' import.json; then
        echo "would update the users"
    fi
    if [ "$major_version" -ge 4 ] && grep -q delivery-limit policies.json &&
        ! ctl list_policies --vhost="$vhost" | grep -qF "packetboat-$mesh"; then
        echo "would add the policy for the delivery limit"
    fi

    sed 's/^/planned: /' report
    if $deletes_guest; then
        echo "planned: Delete the user guest, which has the default password."
    fi
    if sets_quorum_default; then
        echo "planned: Make quorum queues the default in the virtual host $vhost, including for other applications."
    fi
    [ ! -f warnings ] || cat warnings >&2
}

main() {
    parse_arguments "$@"
    [ "$(id -u)" = 0 ] || fail "run this as root"
    command -v rabbitmqctl >/dev/null || fail "rabbitmqctl was not found; install the package rabbitmq-server"

    umask 022
    unpack_bundle
    . ./variables
    created=$(cat created)

    if $is_dry_run; then
        ctl await_startup >/dev/null 2>&1 || fail "RabbitMQ is not running; run: systemctl start rabbitmq-server"
    else
        systemctl start rabbitmq-server ||
            fail "RabbitMQ does not start with its current settings, so nothing was changed; see /var/log/rabbitmq"
    fi
    inspect_broker >state
    make_plan state
    . ./facts
    check_guest
    remove_conflicting_settings
    choose_amqp_listener
    check_files
    if $is_outdated; then
        refuse "this bundle is older than the installed one, and could restore revoked users; install the current bundle"
    fi
    stop_if_refused
    if $is_dry_run; then
        preview
        return
    fi

    install_files
    load_files
    # Running nodes declare their queues as soon as they can log in.
    configure_vhost
    apply_users
    [ ! -f warnings ] || cat warnings >&2
    printf 'RabbitMQ is running, with these users from the bundle: %s\n' "$logins"
}

# Standard input may be this script, which no command may consume.
main "$@" </dev/null

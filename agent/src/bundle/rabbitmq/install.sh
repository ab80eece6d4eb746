#!/bin/sh
# Installs a Packetboat bundle on a RabbitMQ 3 or 4 host. Run it as root, and again whenever the bundle changes:
#
#   tar -xOf BUNDLE install | sh -s BUNDLE
#
# shellcheck disable=SC1091,SC2154 # The bundle's `variables` file sets the values that depend on the topology.
set -eu

directory=/etc/rabbitmq/packetboat
settings=/etc/rabbitmq/conf.d/50-packetboat.conf

fail() {
    echo "error: $*" >&2
    exit 1
}

is_plugin_enabled() {
    grep -qsw "$1" /etc/rabbitmq/enabled_plugins
}

# Looks at the existing users and clients, before a restart disconnects them. `users` is empty if RabbitMQ is stopped.
inspect_broker() {
    users=$(rabbitmqctl -s list_users 2>/dev/null) || users=
    [ -n "$users" ] || return 0

    printf '%s\n' "$users" | grep '\[.*administrator' | cut -f 1 >administrators
    while read -r user; do
        case ", $logins, " in
            *", $user, "*) fail "the bundle would replace the administrator \`$user\`; choose another \`login\` in the topology" ;;
        esac
    done <administrators

    # Other applications on this host often log in as guest.
    if grep -qx guest administrators; then
        usage=$(rabbitmqctl -s list_connections user; rabbitmqctl -s list_queues name 2>/dev/null || true)
        [ -z "$usage" ] || needs_guest=true
    fi
}

# has_setting FILE KEY. TLS options count only with a certificate, and plugins such as LDAP have their own.
has_setting() {
    case $1:$2 in
        *.config:ssl_options) grep -qs '^[^%]*ssl_options' "$1" && grep -qs '^[^%]*{ *certfile' "$1" ;;
        *:ssl_options) grep -qs '^[[:space:]]*ssl_options\.certfile' "$1" ;;
        *) grep -qs "^[[:space:]]*$2" "$1" ;;
    esac
}

# The operator's own listeners and certificate take precedence, because other clients may depend on them.
remove_conflicting_settings() {
    for file in /etc/rabbitmq/*.conf /etc/rabbitmq/*.config /etc/rabbitmq/conf.d/*.conf; do
        for key in ssl_options ssl_options.cacertfile ssl_options.verify stomp.listeners.tcp stomp.listeners.ssl; do
            if [ "$file" != "$settings" ] && has_setting "$file" "$key" && grep -q "^$key" rabbitmq.conf; then
                echo "warning: $file sets $key, so these settings were not applied:" >&2
                grep "^$key" rabbitmq.conf >&2
                sed -i "/^$key/d" rabbitmq.conf
            fi
        done
    done

    if is_plugin_enabled rabbitmq_stomp && ! grep -qs '^stomp.listeners.tcp' "$settings"; then
        sed -i '/^stomp.listeners.tcp = none/d' rabbitmq.conf
    fi
}

install_files() {
    [ -d /etc/rabbitmq/conf.d ] || install -d -m 0755 /etc/rabbitmq/conf.d
    [ -d "$directory" ] || install -d -m 0750 -g rabbitmq "$directory"
    for file in *.pem; do
        [ ! -f "$file" ] || install -m 0640 -g rabbitmq "$file" "$directory/"
    done
}

apply_settings() {
    needs_restart=false
    cmp -s rabbitmq.conf "$settings" || needs_restart=true
    for plugin in $plugins; do
        is_plugin_enabled "$plugin" || needs_restart=true
    done

    if ! $needs_restart; then
        systemctl start rabbitmq-server
        rabbitmqctl eval 'ssl:clear_pem_cache().' >/dev/null
        return
    fi

    mkdir previous
    for file in "$settings" /etc/rabbitmq/enabled_plugins; do
        [ ! -f "$file" ] || cp -p "$file" previous/
    done
    # shellcheck disable=SC2086 # It is a list.
    rabbitmq-plugins enable --offline $plugins >/dev/null
    install -m 0644 rabbitmq.conf "$settings"

    echo "Wrote $settings. Restarting RabbitMQ."
    systemctl restart rabbitmq-server && return

    for file in "$settings" /etc/rabbitmq/enabled_plugins; do
        rm -f "$file"
        [ ! -f "previous/${file##*/}" ] || cp -p "previous/${file##*/}" "$file"
    done
    systemctl restart rabbitmq-server || true
    fail "RabbitMQ did not start, so its previous settings were restored; see /var/log/rabbitmq"
}

import_definitions() {
    install -m 0640 -g rabbitmq "$1" "$directory/"
    rabbitmqctl -q import_definitions "$directory/$1"
}

import_users() {
    if rabbitmqctl authenticate_user guest guest >/dev/null 2>&1; then
        if $needs_guest; then
            echo "warning: the user guest has the default password; if no client needs it, run: rabbitmqctl delete_user guest" >&2
        else
            rabbitmqctl -q delete_user guest
            echo "Deleted the user guest, which had the default password."
        fi
    fi

    # Importing an existing virtual host would erase its description and tags.
    vhosts=$(rabbitmqctl -s list_vhosts)
    if printf '%s\n' "$vhosts" | grep -qxF -e "$vhost"; then
        sed -i '/^  "vhosts": \[$/,/^  \]/{/^    /d}' definitions.json
    fi
    import_definitions definitions.json
}

# RabbitMQ 4 drops a message from a quorum queue after 20 redeliveries. RabbitMQ 3 has no such limit, and rejects the policy.
configure_queues() {
    version=$(rabbitmqctl version)
    [ "${version%%.*}" -ge 4 ] || return 0

    import_definitions policies.json
    if rabbitmqctl -s list_policies -p "$vhost" | grep -qv '"delivery-limit":-1'; then
        echo 'warning: if one of your policies matches a metrics queue, add "delivery-limit": -1 to it, or RabbitMQ can drop metrics' >&2
    fi

    # A virtual host that is already in use keeps its default queue type.
    queues=$(rabbitmqctl -s list_queues -p "$vhost" name)
    if $prefers_quorum_queues && [ -z "$queues" ]; then
        rabbitmqctl -q update_vhost_metadata "$vhost" --default-queue-type quorum
    fi
}

main() {
    [ $# = 1 ] || fail "name the bundle: tar -xOf BUNDLE install | sh -s BUNDLE"
    [ "$(id -u)" = 0 ] || fail "run this as root: tar -xOf $1 install | sudo sh -s $1"
    command -v rabbitmqctl >/dev/null || fail "rabbitmqctl was not found; install the package rabbitmq-server"

    umask 022
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    tar -xmf "$1" -C "$work"
    cd "$work"
    [ -f definitions.json ] || fail "$1 is not a broker's bundle"
    . ./variables

    inspect_broker
    remove_conflicting_settings
    install_files
    apply_settings
    [ -n "$users" ] || inspect_broker
    import_users
    configure_queues
    echo "RabbitMQ is running, with these users from the bundle: $logins"
}

# Standard input is this script, which no command may consume.
main "$@" </dev/null

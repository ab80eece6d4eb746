# shellcheck shell=sh disable=SC2034,SC2154
# Installs the settings and the TLS files of this host.

directory=/etc/rabbitmq/packetboat
settings=/etc/rabbitmq/conf.d/50-packetboat.conf
enabled_plugins=/etc/rabbitmq/enabled_plugins
# Holds the mesh, deployment, broker and creation time of the bundle that installed the files.
owner_file=$directory/owner
# Lists the files that RabbitMQ has yet to load, so that an interrupted installation can be completed or rolled back.
journal=$directory/journal
amqp_setting='listeners.tcp.default = 127.0.0.1:5672'

# has_setting FILE KEY. TLS options count only with a certificate, and plugins such as LDAP have their own.
has_setting() {
    case $1:$2 in
        *.config:ssl_options) grep -qs '^[^%]*ssl_options' "$1" && grep -qs '^[^%]*{ *certfile' "$1" ;;
        *:ssl_options) grep -qs '^[[:space:]]*ssl_options\.certfile' "$1" ;;
        *.config:listeners.*) grep -qs "^[^%]*${2#*.}_listeners" "$1" ;;
        *-env.conf:listeners.tcp) grep -Eqs '^[^#]*NODE_(PORT|IP_ADDRESS)=' "$1" ;;
        *) grep -qs "^[[:space:]]*$2" "$1" ;;
    esac
}

# find_setting KEY: succeeds if one of the operator's files sets the key, and leaves its path in `file`.
find_setting() {
    for file in /etc/rabbitmq/*.conf /etc/rabbitmq/*.config /etc/rabbitmq/conf.d/*.conf; do
        if [ "$file" != "$settings" ] && has_setting "$file" "$1"; then
            return 0
        fi
    done
    return 1
}

# Succeeds if STOMP was enabled before this installation, or before the interrupted one that it repeats.
had_stomp_plugin() {
    file=$enabled_plugins
    if grep -qsx "replaced $file" "$journal"; then
        file=$file.previous
    fi
    ! grep -qsx "added $file" "$journal" && grep -qsw rabbitmq_stomp "$file"
}

# The operator's own listeners and certificate take precedence, because other clients may depend on them.
remove_conflicting_settings() {
    for key in ssl_options ssl_options.cacertfile ssl_options.verify stomp.listeners.tcp stomp.listeners.ssl; do
        if grep -q "^$key" rabbitmq.conf && find_setting "$key"; then
            echo "warning: $file sets $key, so these settings were not applied:" >>warnings
            grep "^$key" rabbitmq.conf >>warnings
            sed -i "/^$key/d" rabbitmq.conf
        fi
    done

    if had_stomp_plugin && ! grep -qs '^stomp.listeners.tcp' "$settings"; then
        sed -i '/^stomp.listeners.tcp = none/d' rabbitmq.conf
    fi
}

# An AMQP client can forge the `user-id` header that consumers trust. The listener is restricted to the loopback
# address if no other application can depend on it, and then stays so until the operator configures it.
choose_amqp_listener() {
    sed -i '/^listeners\.tcp/d' rabbitmq.conf
    reason=
    if find_setting listeners.tcp; then
        reason="$file configures the AMQP listener"
    elif grep -qsxF "$amqp_setting" "$settings"; then
        echo "$amqp_setting" >>rabbitmq.conf
    elif ! $verifies_senders; then
        return 0
    elif $has_other_users || { $has_guest && ! $deletes_guest; }; then
        reason="the broker has other users, so its AMQP listener was not changed"
    elif $has_amqp_connections; then
        reason="the broker has AMQP clients, so its AMQP listener was not changed"
    else
        echo "$amqp_setting" >>rabbitmq.conf
        echo "AMQP now listens only on 127.0.0.1:5672, because AMQP clients can forge their sender. To change that, set listeners.tcp in rabbitmq.conf." >>report
    fi

    if [ -z "$reason" ] && find_setting listeners.ssl; then
        reason="$file configures an AMQP listener with TLS"
    fi
    if $verifies_senders && [ -n "$reason" ]; then
        echo "warning: $reason. A site that can reach it can pass as another site, so firewall the sites from every port of this broker except STOMP" >>warnings
    fi
}

# Sets `owns_files`. Files of another owner may be shared, but not replaced.
check_files() {
    owns_files=true
    if [ -f "$owner_file" ]; then
        read -r owner_mesh owner_deployment owner_broker owner_created <"$owner_file"
        if [ "$owner_mesh $owner_deployment" = "$mesh $deployment" ]; then
            [ "$owner_broker" != "$broker" ] || [ "$owner_created" -le "$created" ] || is_outdated=true
            return 0
        fi
        owner="the mesh \`$owner_mesh\`"
        [ "$owner_mesh" != "$mesh" ] || owner="another deployment of this mesh, created from other secrets"
    elif [ ! -f "$settings" ] && [ ! -f "$directory/cert.pem" ]; then
        return 0
    else
        # Without a record, the users of retired sites would keep their logins unnoticed.
        refuse "$directory is from a bundle that recorded no owner; install a bundle of Packetboat 0.6.0 first"
        return 0
    fi

    replaced=
    for file in *.pem; do
        [ ! -f "$file" ] || [ ! -f "$directory/$file" ] || cmp -s "$file" "$directory/$file" || replaced="$replaced, $directory/$file"
    done
    if [ -f "$settings" ] && grep -qvxFf "$settings" rabbitmq.conf; then
        replaced="$replaced, $settings"
    fi

    if [ -n "$replaced" ]; then
        refuse "the bundle would replace files that belong to $owner: ${replaced#, }"
    elif ! $adopt; then
        owns_files=false
        [ ! -f "$settings" ] || cp "$settings" rabbitmq.conf
    fi
}

back_up() {
    if grep -qs " $1\$" "$journal"; then
        return 0
    elif [ -f "$1" ]; then
        cp -p "$1" "$1.previous"
        echo "replaced $1" >>"$journal"
    else
        echo "added $1" >>"$journal"
    fi
}

# replace_file SOURCE TARGET MODE
replace_file() {
    ! cmp -s "$1" "$2" || return 0
    back_up "$2"
    install -m "$3" -g rabbitmq "$1" "$2.new"
    mv "$2.new" "$2"
}

preview_files() {
    if $owns_files; then
        echo "$mesh $deployment $broker $created" >owner
        preview_file owner "$owner_file"
    fi
    for file in *.pem; do
        preview_file "$file" "$directory/$file"
    done
    preview_file rabbitmq.conf "$settings"

    for plugin in $plugins; do
        grep -qsw "$plugin" "$enabled_plugins" || echo "would enable $plugin"
    done
    [ ! -f "$journal" ] || echo "would complete an interrupted installation"
}

install_files() {
    [ -d /etc/rabbitmq/conf.d ] || install -d -m 0755 /etc/rabbitmq/conf.d
    [ -d "$directory" ] || install -d -m 0750 -g rabbitmq "$directory"
    if $owns_files; then
        echo "$mesh $deployment $broker $created" >owner
        replace_file owner "$owner_file" 0644
    fi
    for file in *.pem; do
        [ ! -f "$file" ] || replace_file "$file" "$directory/$file" 0640
    done

    for plugin in $plugins; do
        if ! grep -qsw "$plugin" "$enabled_plugins"; then
            back_up "$enabled_plugins"
            rabbitmq-plugins enable --offline "$plugin" >/dev/null
        fi
    done
    replace_file rabbitmq.conf "$settings" 0644
}

restore_files() {
    while read -r change file; do
        case $change in
            added) rm -f "$file" ;;
            replaced) cp -p "$file.previous" "$file" ;;
        esac
    done <"$journal"
    rm "$journal"
}

load_files() {
    [ -f "$journal" ] || return 0
    if grep -qF -e "$settings" -e "$enabled_plugins" "$journal"; then
        echo "Wrote $settings. Restarting RabbitMQ."
        if ! systemctl restart rabbitmq-server; then
            restore_files
            systemctl restart rabbitmq-server || true
            fail "RabbitMQ did not start, so its previous settings and TLS files were restored; see /var/log/rabbitmq"
        fi
    elif grep -q '\.pem$' "$journal"; then
        ctl eval 'ssl:clear_pem_cache().' >/dev/null
    fi

    sed -n -E 's/^replaced (.*\.(pem|conf))$/Replaced \1, and kept a backup in \1.previous./p' "$journal"
    rm "$journal"
}

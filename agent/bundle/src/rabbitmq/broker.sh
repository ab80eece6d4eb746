# shellcheck shell=sh disable=SC2154
# Reads and changes RabbitMQ's users, permissions and queues, which all nodes of a cluster share.

# Debian's wrapper passes the arguments through a shell, unless the user rabbitmq calls it.
ctl() {
    runuser -u rabbitmq -- env LC_ALL=C.UTF-8 rabbitmqctl --silent "$@"
}

# Runs the Erlang expressions from standard input on the broker. RabbitMQ 4 can hang if it reads them from a pipe.
evaluate() {
    cat >expressions.erl
    ctl eval_file "$work/expressions.erl" </dev/null
}

# Prints the broker's state and the bundle's definitions as tab-separated rows, which `make_plan` reads.
# The list commands show no password hashes, and each call takes a second.
inspect_broker() {
    evaluate >encoded <<ERLANG || fail "RabbitMQ cannot be inspected, so nothing was changed. It must be version 3.9 or later; see \`rabbitmqctl status\`"
Bundle = rabbit_json:decode(base64:decode("$(base64 -w 0 definitions.json)")),
Digest = fun(Hash) -> erlang:phash2(Hash, 65536) end,
Encode = fun(Hash) when is_binary(Hash) -> base64:encode(Hash); (_) -> none end,
Records = [{Mark, rabbit_data_coercion:to_map(Value)}
    || Parameter <- rabbit_runtime_parameters:list_global(), #{name := Name, value := Value} <- [maps:from_list(Parameter)],
       <<"packetboat:", _/binary>> = Mark <- [rabbit_data_coercion:to_binary(Name)]],
Rows = [[version, rabbit_misc:version()]]
    ++ [[vhost, Name] || Name <- rabbit_vhost:list_names()]
    ++ [[default_queue_type, Name, Type]
        || [{name, Name}, {metadata, #{default_queue_type := Type}}] <- rabbit_vhost:info_all([name, metadata])]
    ++ [[queue, Vhost, Name] || {resource, Vhost, queue, Name} <- rabbit_amqqueue:list_names()]
    ++ [[connection, amqp] || _ <- rabbit_networking:connections()]
    ++ [[record, Mark, Deployment, Created, Vhost]
        || {Mark, #{<<"deployment">> := Deployment, <<"created">> := Created, <<"vhost">> := Vhost}} <- Records]
    ++ [[recorded_user, Mark, Login, Short] || {Mark, #{<<"users">> := Users}} <- Records, {Login, Short} <- maps:to_list(Users)]
    ++ [[recorded_disconnect, Mark, Login] || {Mark, #{<<"disconnect">> := Logins}} <- Records, Login <- Logins]
    ++ [[user, Login, Hash, Digest(Hash) | Tags]
        || [{user, Login}, {tags, Tags} | _] <- rabbit_auth_backend_internal:list_users(),
           {ok, User} <- [rabbit_auth_backend_internal:lookup_user(Login)], Hash <- [Encode(internal_user:get_password_hash(User))]]
    ++ [[permission | [proplists:get_value(Key, Entry) || Key <- [user, vhost, configure, write, read]]]
        || Entry <- rabbit_auth_backend_internal:list_permissions()]
    ++ [[bundle_user, Login, Hash, Digest(Hash) | string:lexemes(Tags, ", ")]
        || #{<<"name">> := Login, <<"password_hash">> := Hash, <<"tags">> := Tags} <- maps:get(<<"users">>, Bundle)]
    ++ [[bundle_permission | [maps:get(Key, Entry) || Key <- [<<"user">>, <<"configure">>, <<"write">>, <<"read">>]]]
        || Entry <- maps:get(<<"permissions">>, Bundle)],
Printable = fun(Field) -> << <<(max(Byte, 32))>> || <<Byte>> <= rabbit_data_coercion:to_binary(Field) >> end,
Table = [[lists:join(9, lists:map(Printable, Row)), 10] || Row <- Rows],
io:format("~nstate ~s~n", [base64:encode(iolist_to_binary(Table))]).
ERLANG
    sed -n 's/^state //p' encoded | base64 -d
}

# Closes the connections of the users on the record's `disconnect` list, on all nodes, and then empties the list.
# `rabbitmqctl close_all_user_connections` leaves STOMP connections open on RabbitMQ 3.10.
disconnect_users() {
    evaluate >/dev/null <<ERLANG || fail "the connections of the changed users are still open; install the bundle again"
Mark = 'packetboat:$mesh:$broker',
Record = rabbit_data_coercion:to_map(rabbit_runtime_parameters:value_global(Mark)),
Connections = lists:flatmap(fun rabbit_connection_tracking:list_of_user/1, maps:get(<<"disconnect">>, Record)),
rabbit_connection_tracking:close_connections(Connections, "a Packetboat bundle changed this user", 0),
ok = rabbit_runtime_parameters:set_global(Mark, maps:to_list(Record#{<<"disconnect">> := []}), <<"packetboat">>).
ERLANG
}

# Other applications on this host often log in as guest, so it is deleted only from an unused broker.
check_guest() {
    deletes_guest=false
    $has_guest || return 0
    ctl authenticate_user guest guest >/dev/null 2>&1 || return 0

    if $needs_guest || $has_queues || [ -n "$(ctl list_connections user)" ]; then
        echo "warning: the user guest has the default password; if no client needs it, run: rabbitmqctl delete_user guest" >>warnings
    else
        deletes_guest=true
    fi
}

# Removals come first, because the import replaces the marks and the record that identify them.
apply_users() {
    while IFS=$(printf '\t') read -r action name target_vhost; do
        case $action in
            delete_user) ctl delete_user -- "$name" ;;
            clear_permissions) ctl clear_permissions --vhost="$target_vhost" -- "$name" ;;
            delete_queue) ctl delete_queue --vhost="$target_vhost" -- "$name" || true ;;
        esac </dev/null >/dev/null
    done <removals

    ctl import_definitions "$work/import.json"
    if $has_disconnects; then
        disconnect_users
    fi
    cat report

    if $deletes_guest; then
        ctl delete_user guest
        echo "Deleted the user guest, which had the default password."
    fi
}

# A virtual host that is already in use keeps its default queue type.
sets_quorum_default() {
    [ "$major_version" -ge 4 ] && $prefers_quorum_queues && ! $has_quorum_default && ! $vhost_has_queues
}

configure_vhost() {
    $has_vhost || ctl add_vhost -- "$vhost"
    [ "$major_version" -ge 4 ] || return 0

    # RabbitMQ 4 drops a message from a quorum queue after 20 redeliveries. RabbitMQ 3 has no such limit, and rejects the policy.
    ctl import_definitions "$work/policies.json"
    if ctl list_policies --vhost="$vhost" | grep -qv '"delivery-limit":-1'; then
        echo 'warning: if one of your policies matches a metrics queue, add "delivery-limit": -1 to it, or RabbitMQ can drop metrics' >>warnings
    fi

    if sets_quorum_default; then
        ctl update_vhost_metadata --default-queue-type quorum -- "$vhost"
        echo "New queues in the virtual host $vhost are now quorum queues by default, including those of other applications."
    fi
}

# shellcheck shell=sh disable=SC2154
# Decides what happens to each user, without changing anything.
#
# A bundle owns the users that carry its mark, the tag packetboat:MESH:BROKER. A global parameter of the same name is
# the record of the last installation: deployment, creation time, virtual host, a 16-bit digest per password hash,
# and the users whose connections have yet to be closed.

# make_plan STATE: writes the files `errors`, `refusals`, `removals`, `import.json`, `report` and `facts`.
make_plan() {
    touch removals report
    mesh=$mesh broker=$broker brokers=${brokers-} deployment=$deployment created=$created vhost=$vhost \
        LC_ALL=C awk -F '\t' '
    # A list is a string in which a tab precedes each item.
    function fields_from(first,    i, list) { for (i = first; i <= NF; i++) list = list "\t" $i; return list }
    function items(list, array) { return split(substr(list, 2), array, "\t") }
    function has(list, item) { return index(list "\t", "\t" item "\t") > 0 }
    function with(list, item) { return has(list, item) ? list : list "\t" item }

    function json(text) { gsub(/\\/, "&&", text); gsub(/"/, "\\\"", text); return "\"" text "\"" }
    function append(members, member) { return members (members == "" ? "" : ",") member }
    function refuse(text) { print text >>"refusals" }
    function report(text) { print text >"report" }
    function fact(name, value) { print name "=" (value ? "true" : "false") >"facts" }

    function is_mark(tag) { return tag ~ /^packetboat:/ }
    function is_of_mesh(tag) { return index(tag, mesh_prefix) == 1 }
    function is_of_deployment(tag) {
        return is_of_mesh(tag) && (tag in deployment_of ? deployment_of[tag] == deployment : has_deployment)
    }
    # A bundle also owns the marks of `brokers` entries that have since been renamed or removed.
    function is_own(tag) {
        if (tag == mark) return 1
        if (ENVIRON["brokers"] == "" || !is_of_deployment(tag) || tag in created_of && created_of[tag] >= created) return 0
        return !index(" " ENVIRON["brokers"] " ", " " substr(tag, length(mesh_prefix) + 1) " ")
    }
    # select(TAGS, KIND): returns the "own", "other" or "foreign" marks, or the "plain" tags.
    function select(list, kind,    tag, count, i, selected) {
        count = items(list, tag)
        for (i = 1; i <= count; i++) {
            if (!is_mark(tag[i])) {
                if (kind == "plain") selected = selected "\t" tag[i]
            } else if (kind == (is_own(tag[i]) ? "own" : "other") || kind == "foreign" && !is_of_deployment(tag[i])) {
                selected = selected "\t" tag[i]
            }
        }
        return selected
    }
    function union(list, more,    item, count, i) {
        count = items(more, item)
        for (i = 1; i <= count; i++) list = with(list, item[i])
        return list
    }
    function is_same_set(a, b) { return union(a, b) == a && union(b, a) == b }
    function uses_vhost(marks, name,    tag, i) {
        for (i = items(marks, tag); i > 0; i--) if (tag[i] in vhost_of && vhost_of[tag[i]] == name) return 1
        return 0
    }
    # Returns the list of queues and exchanges in a permission entry, if it has the form that bundles generate.
    function resources(entry) {
        if (entry !~ /^(\t\^(\([^\t]*\))?\$)+$/) return ""
        gsub(/\t\^\(?|\)?\$|\|/, "\t", entry)
        gsub(/\\/, "", entry)
        gsub(/\t+/, "\t", entry)
        return entry
    }
    function is_reply_queue(name) { return index(name, "packetboat.acks." ENVIRON["mesh"] ".") == 1 }

    function is_protected(login) {
        if (!has(tags[login], "administrator")) return 0
        print "the bundle would replace or delete the administrator `" login "`; choose another `login` in the topology, " \
            "or change the tags of that user" >>"errors"
        return 1
    }
    function refuse_if_foreign(login, verb,    tag) {
        if (!items(select(tags[login], "foreign"), tag)) return 0
        refuse("the bundle would " verb " the user `" login "`, which belongs to another " \
            (is_of_mesh(tag[1]) ? "deployment of this mesh, created from other secrets" : "mesh") " (" tag[1] ")")
        return 1
    }
    function refuse_if_revoked(login) {
        if (!(login in recorded) || recorded[login] != bundle_digest[login]) return 0
        if (login in hash && digest[login] == recorded[login]) return 0
        refuse("the user `" login "` " (login in hash ? "got another password" : "was deleted") " on this broker, and the bundle " \
            "would restore its passcode; remove it from the topology, or delete its passcode file, and create the bundles again")
        return 1
    }

    function import_user(login, password_hash, list) {
        gsub(/\t/, ",", list)
        users_json = append(users_json, "{\"name\":" json(login) ",\"password_hash\":" json(password_hash) \
            ",\"hashing_algorithm\":\"rabbit_password_hashing_sha256\",\"tags\":" json(substr(list, 2)) "}")
    }
    function import_permission(login,    pattern) {
        items(bundle_permission[login], pattern)
        permissions_json = append(permissions_json, "{\"user\":" json(login) ",\"vhost\":" json(vhost) \
            ",\"configure\":" json(pattern[1]) ",\"write\":" json(pattern[2]) ",\"read\":" json(pattern[3]) "}")
    }
    function clear_permissions(login, name) {
        print "clear_permissions\t" login "\t" name >"removals"
        report("Removed the permissions of `" login "` in the virtual host `" name "`.")
        disconnect[login]
        dropped[login, name]
    }

    function create_user(login) {
        refuse_if_revoked(login)
        import_user(login, bundle_hash[login], bundle_tags[login])
        import_permission(login)
        report("Created the user `" login "`.")
    }
    function update_user(login,    is_unmarked, has_new_passcode, has_vhost, is_taken_over, kept, new_tags, name, i) {
        is_unmarked = select(tags[login], "own") select(tags[login], "other") == ""
        has_new_passcode = hash[login] != bundle_hash[login]
        has_vhost = has(vhosts_of[login], vhost)

        if (has_new_passcode && is_unmarked) {
            refuse("the user `" login "` exists with another password, and has no mark; it may belong to another application or deployment")
            is_taken_over = 1
        } else if (has_new_passcode || has_vhost && permission[login, vhost] != bundle_permission[login]) {
            is_taken_over = refuse_if_foreign(login, "change") && has_new_passcode
            if (has_new_passcode && !is_taken_over) refuse_if_revoked(login)
        }

        # A user that other bundles share keeps their marks and tags.
        kept = union(select(bundle_tags[login], "other"), is_taken_over ? "" : select(tags[login], "other"))
        new_tags = union(bundle_tags[login], kept)
        if (kept != "" && !is_taken_over) new_tags = union(new_tags, select(tags[login], "plain"))

        if (has_new_passcode || !is_same_set(new_tags, tags[login])) import_user(login, bundle_hash[login], new_tags)
        if (permission[login, vhost] != bundle_permission[login]) import_permission(login)
        if (is_unmarked && !is_taken_over) report("Adopted the user `" login "`, which has the passcode of this bundle.")
        if (has_new_passcode || has_vhost && permission[login, vhost] != bundle_permission[login] ||
                !is_same_set(select(new_tags, "plain"), select(tags[login], "plain"))) {
            report("Changed the " (has_new_passcode ? "passcode" : "permissions") " of `" login "`, and closed its connections.")
            disconnect[login]
        }

        for (i = items(vhosts_of[login], name); i > 0; i--) {
            if (name[i] "" == vhost || uses_vhost(kept, name[i] "")) continue
            if (uses_vhost(select(tags[login], "own"), name[i] "")) {
                if (!is_taken_over) refuse_if_foreign(login, "move")
                clear_permissions(login, name[i])
            } else if (kept == "" && (is_taken_over || is_unmarked && !has_vhost)) {
                clear_permissions(login, name[i])
            }
        }
    }
    function remove_user(login,    kept, name, i) {
        kept = select(tags[login], "other")
        if (kept == "" || !is_of_deployment(mark)) refuse_if_foreign(login, "remove")

        if (kept == "") {
            print "delete_user\t" login >"removals"
            report("Deleted the user `" login "`, which the topology does not have.")
            disconnect[login]
        } else {
            import_user(login, hash[login], select(tags[login], "plain") kept)
            report("Removed this mark from `" login "`, which another bundle still uses.")
        }
        for (i = items(vhosts_of[login], name); i > 0; i--) {
            if (kept == "") {
                dropped[login, name[i]]
            } else if (uses_vhost(select(tags[login], "own"), name[i] "") && !uses_vhost(kept, name[i] "")) {
                clear_permissions(login, name[i])
            }
        }
    }
    # Deletes each reply queue that only the dropped permission entries name.
    function delete_reply_queues(    key, part, name, i, queue, is_needed, was_needed) {
        for (key in permission) {
            split(key, part, SUBSEP)
            for (i = items(resources(permission[key]), name); i > 0; i--) {
                if (!is_reply_queue(name[i]) || !((part[2], name[i]) in queues)) continue
                if (key in dropped) was_needed[name[i], part[2]]; else is_needed[name[i], part[2]]
            }
        }
        for (queue in was_needed) {
            split(queue, part, SUBSEP)
            if (queue in is_needed || part[2] "" == vhost && part[1] in bundle_resources) continue
            print "delete_queue\t" part[1] "\t" part[2] >"removals"
            report("Deleted the reply queue " part[1] ".")
        }
    }
    function write_import(    login, digests, logins, record) {
        # A user that an operator deleted stays in the record, so that its passcode stays revoked.
        for (login in recorded) if (!(login in hash) && !(login in bundle_hash)) digests = append(digests, json(login) ":" recorded[login])
        for (login in bundle_hash) digests = append(digests, json(login) ":" bundle_digest[login])
        for (login in disconnect) logins = append(logins, json(login))
        fact("has_disconnects", logins != "")

        record = "\"deployment\":" json(deployment) ",\"created\":" json(ENVIRON["created"]) ",\"vhost\":" json(vhost) \
            ",\"users\":{" digests "},\"disconnect\":[" logins "]"
        print "{\"users\":[" users_json "],\"permissions\":[" \
            permissions_json "],\"global_parameters\":[{\"name\":" json(mark) ",\"value\":{" record "}}]}" >"import.json"
    }

    # Appending "" makes awk compare a value as text, even if it looks like a number.
    BEGIN {
        mesh_prefix = "packetboat:" ENVIRON["mesh"] ":"
        mark = mesh_prefix ENVIRON["broker"]
        deployment = ENVIRON["deployment"] ""
        vhost = ENVIRON["vhost"] ""
        created = ENVIRON["created"] + 0
    }
    $1 == "version" { print "major_version=" int($2) >"facts" }
    $1 == "vhost" { vhosts[$2] }
    $1 == "default_queue_type" && $3 ~ /quorum/ { has_quorum_default[$2] }
    $1 == "queue" { queues[$2, $3]; has_queues[$2] }
    $1 == "connection" { has_amqp_connections = 1 }
    $1 == "record" {
        deployment_of[$2] = $3 ""; created_of[$2] = $4 + 0; vhost_of[$2] = $5 ""
        if (is_of_mesh($2) && $3 == deployment) has_deployment = 1
    }
    $1 == "recorded_user" && ($2 == mark || is_own($2) && !(mark in created_of)) { recorded[$3] = $4 }
    $1 == "recorded_disconnect" && $2 == mark { disconnect[$3] }
    $1 == "user" { hash[$2] = $3 ""; digest[$2] = $4; tags[$2] = fields_from(5) }
    $1 == "permission" { permission[$2, $3] = fields_from(4); vhosts_of[$2] = vhosts_of[$2] "\t" $3 }
    $1 == "bundle_user" {
        bundle_logins[++bundle_size] = $2; bundle_hash[$2] = $3 ""; bundle_digest[$2] = $4; bundle_tags[$2] = fields_from(5)
    }
    $1 == "bundle_permission" {
        bundle_permission[$2] = fields_from(3)
        for (n = items(resources(bundle_permission[$2]), resource); n > 0; n--) bundle_resources[resource[n]]
    }
    END {
        fact("is_outdated", mark in created_of && created_of[mark] > created)
        for (n = 1; n <= bundle_size; n++) {
            login = bundle_logins[n]
            if (!(login in hash)) create_user(login)
            else if (!is_protected(login)) update_user(login)
        }
        for (login in hash) {
            if (login in bundle_hash) continue
            if (select(tags[login], "own") != "") {
                if (!is_protected(login)) remove_user(login)
            } else if (login != "guest" && !index(tags[login], "\t" mesh_prefix)) {
                has_other_users = 1
            }
        }
        delete_reply_queues()
        write_import()

        fact("has_other_users", has_other_users)
        fact("has_guest", "guest" in hash && !("guest" in bundle_hash))
        fact("has_amqp_connections", has_amqp_connections)
        fact("has_queues", "/" in has_queues)
        fact("has_vhost", vhost in vhosts)
        fact("has_quorum_default", vhost in has_quorum_default)
        fact("vhost_has_queues", vhost in has_queues)
    }' "$1"
}
